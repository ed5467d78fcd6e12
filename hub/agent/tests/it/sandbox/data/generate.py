"""Writes the NetCDF-4 files of the sandbox tests into the current directory. Needs h5py."""
import h5py


def write(name, change=lambda file: None, shape=(4, 3, 5), **options):
    with h5py.File(name, "w", libver="v108") as file:
        variable = file.create_dataset("t", shape, "f8", **options)
        for axis, name in enumerate(("time", "y", "x")):
            scale = file.create_dataset(name, shape[axis : axis + 1], "f4")
            scale.make_scale(name)
            variable.dims[axis].attach_scale(scale)
        change(file)


def cycle(file):
    """A group that contains itself."""
    group = file.create_group("g")
    group["again"] = group


def paths(file):
    """Two links to the next group, 40 deep, which makes 2^40 paths."""
    group = file
    for _ in range(40):
        group["b"] = group.create_group("a")
        group = group["a"]


def half(file):
    """A scale factor in half precision, which NetCDF does not have."""
    file["t"].attrs.create("scale_factor", 0.5, dtype="f2")


def first_step(file):
    """Zeros in the first time step. The chunks of the others are never written."""
    file["t"][0] = 0


write("half.nc", half)
write("cycle.nc", cycle)
write("paths.nc", paths)
write("unwritten.nc", first_step, (9, 1024, 1024), chunks=(1, 1024, 1024), fillvalue=1.5, compression="gzip")
