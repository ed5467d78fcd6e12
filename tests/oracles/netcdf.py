"""Reference decoding of NetCDF attributes by netCDF4-python (`data/netcdf_attributes.json`), and one field stored in every
common way (`data/netcdf/`, written by netCDF4-python and h5py).

The values are multiples of 1/8, so packing is exact and every file must produce the same result. With --check, the committed
files are read back with netCDF4-python and compared with the field.
"""

import itertools
import json
import pathlib
import sys
import tempfile
import warnings

import h5py
import netCDF4
import numpy

import oracle
from climate_pca import field, latitudes, masked

FOLDER = oracle.DATA / "netcdf"
SAMPLES, ROWS, COLUMNS = 12, 5, 7
VALUES = masked(numpy.round(field(SAMPLES, ROWS, COLUMNS, seed=4) * 8) / 8)
HOLES = numpy.isnan(VALUES)


def stored(values, missing):
    return numpy.where(HOLES, missing, values)


# 8 x - 4, so that scale_factor is 1/8 and add_offset 1/2.
PACKED = VALUES * 8 - 4


def save(name, dtype, values, attributes=None, *, kind="NETCDF4", unlimited=("time",), group="", fill=None, **how):
    """Write the field as `t`, along with its coordinates and typical ancillary variables."""
    with netCDF4.Dataset(FOLDER / name, "w", format=kind) as file:
        for dimension, length in [("time", SAMPLES), ("lat", ROWS), ("lon", COLUMNS), ("strlen", 4)]:
            file.createDimension(dimension, None if dimension in unlimited else length)
        time = file.createVariable("time", "f8", ("time",))
        time.units = "days since 1900-01-01"
        time[:] = numpy.arange(SAMPLES)
        latitude = file.createVariable("lat", "f8", ("lat",))
        latitude.units = "degrees_north"
        latitude[:] = latitudes(ROWS)
        file.createVariable("lon", "f4", ("lon",))[:] = numpy.arange(COLUMNS)
        file.createVariable("season", "S1", ("time", "strlen"))[:] = numpy.full((SAMPLES, 4), b"x")
        place = file.createGroup(group) if group else file
        variable = place.createVariable("t", dtype, ("time", "lat", "lon"), fill_value=fill, **how)
        variable.set_auto_maskandscale(False)
        variable.setncatts(attributes or {})
        variable[:] = values


def save_by_h5py(name):
    """Write a file with the latest superblock version and a chunk index that the NetCDF library never produces."""
    with h5py.File(FOLDER / name, "w", libver="latest") as file:
        file["lat"] = latitudes(ROWS)
        file["lat"].attrs["units"] = "degrees_north"
        file["time"], file["lon"] = numpy.arange(float(SAMPLES)), numpy.arange(float(COLUMNS))
        chunks = {"chunks": (5, 2, 7), "compression": "gzip", "shuffle": True, "fletcher32": True}
        file.create_dataset("t", data=VALUES, maxshape=(None, ROWS, None), **chunks)
        for axis, dimension in enumerate(["time", "lat", "lon"]):
            file[dimension].make_scale(dimension)
            file["t"].dims[axis].attach_scale(file[dimension])


def numbers(dtype, stored, attributes):
    """Return the stored values as decoded by netCDF4-python, with null where they are masked."""
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings():
        # netCDF4-python warns about the attributes that it ignores.
        warnings.simplefilter("ignore")
        path = pathlib.Path(folder) / "one.nc"
        with netCDF4.Dataset(path, "w", format="NETCDF3_CLASSIC") as file:
            file.createDimension("x", len(stored))
            fill = attributes.get("_FillValue")
            variable = file.createVariable("t", dtype, ("x",), fill_value=None if fill is None else fill[1])
            variable.set_auto_maskandscale(False)
            for name, (kind, value) in attributes.items():
                if name != "_FillValue":
                    variable.setncattr(name, value if kind == "text" else numpy.array(value, kind))
            variable[:] = numpy.array(stored, dtype)
        with netCDF4.Dataset(path) as file:
            found = numpy.ma.filled(file["t"][:].astype("f8"), numpy.nan)
    return [None if numpy.isnan(x) else oracle.bits(x) for x in found]


def attribute_cases():
    small = [-128, -127, -100, -2, -1, 0, 1, 2, 99, 127]
    wide = small + [-32768, -32767, -999, 12345, 32767]
    stored = {"i1": small, "i2": wide, "i4": wide + [-(2**31), 1 - 2**31, 2**31 - 1, 16777217],
              "f4": wide + [0.1, 1e20, 9.969209968386869e36], "f8": wide + [0.1, 1e20, 9.969209968386869e36]}
    packings = [{}, {"scale_factor": ("f8", 0.01)}, {"scale_factor": ("f4", 0.01)}, {"add_offset": ("f4", 273.15)},
                {"scale_factor": ("f4", 0.01), "add_offset": ("f4", 273.15)},
                {"scale_factor": ("f4", 0.01), "add_offset": ("f8", 273.15)},
                {"scale_factor": ("f8", 0.01), "add_offset": ("f4", 273.15)},
                {"scale_factor": ("f4", 1.0), "add_offset": ("f4", 0.0)}]
    for dtype, packing in itertools.product(stored, packings):
        yield dtype, stored[dtype], packing
    for dtype in stored:
        for more in [{"_FillValue": (dtype, -1)}, {"missing_value": (dtype, 99)}, {"missing_value": ("f8", [-1.0, 2.0])},
                     {"_FillValue": (dtype, 1), "missing_value": (dtype, [-2, 0])}, {"missing_value": ("f8", 0.5)},
                     {"valid_range": (dtype, [-100, 99])}, {"valid_range": ("f8", [-2.0, 99.0])},
                     {"valid_range": ("f8", [-2.3, 99.1])}, {"valid_min": (dtype, -1)}, {"valid_max": (dtype, 1)},
                     {"valid_min": (dtype, 0), "valid_max": (dtype, 2), "valid_range": (dtype, [-2, 99])}]:
            yield dtype, stored[dtype], more
            yield dtype, stored[dtype], {**more, "scale_factor": ("f8", 0.1)}
            if dtype[0] == "i":
                yield dtype, stored[dtype], {**more, "_Unsigned": ("text", "true")}
    for word in ["true", "True", "TRUE", "false", "1"]:
        yield "i2", wide, {"_Unsigned": ("text", word)}


def publish_attributes():
    rows = [{"dtype": dtype, "stored": stored, "attributes": {k: list(v) for k, v in attributes.items()},
             "values": numbers(dtype, stored, attributes)} for dtype, stored, attributes in attribute_cases()]
    oracle.publish("netcdf_attributes.json", "[\n" + ",\n".join(json.dumps(row) for row in rows) + "\n]\n")


def main():
    packing = {"scale_factor": 0.125, "add_offset": 0.5}
    deflated = {"zlib": True, "shuffle": True}
    short = stored(PACKED, -30000).astype("i2")
    classic = "NETCDF3_64BIT_OFFSET"
    save("classic.nc", "f8", stored(VALUES, 1e20), {"missing_value": 1e20}, kind=classic)
    save("classic_packed.nc", "i2", short, packing, kind=classic, fill=-30000)
    save("cdf5.nc", "i8", stored(PACKED, -99999).astype("i8"), packing, kind="NETCDF3_64BIT_DATA", fill=-99999)
    save("contiguous.nc", "f8", VALUES, unlimited=(), contiguous=True)
    save("float.nc", "f4", stored(VALUES, 1e20), fill=1e20, chunksizes=(5, 3, 4), fletcher32=True, **deflated)
    save("packed.nc", "i2", short, packing, fill=-30000, chunksizes=(1, 5, 7), **deflated)
    save("big_endian.nc", ">i4", stored(PACKED, -(2**31) + 1), packing, endian="big", **deflated)
    # Values above 32767 are stored as negative numbers.
    large = stored(PACKED + 33000, 40001).astype("u2").view("i2")
    shifted = {"scale_factor": 0.125, "add_offset": 0.5 - 33000 / 8, "_Unsigned": "True"}
    save("unsigned.nc", "i2", large, shifted, fill=numpy.uint16(40001).view("i2"), **deflated)
    junk = stored(VALUES, 1e9)
    junk[::2, :, :3] = numpy.where(HOLES, -999.0, VALUES)[::2, :, :3]
    save("valid_range.nc", "f4", junk, {"valid_range": numpy.array([-500, 500], "f4")}, **deflated)
    several = {"missing_value": numpy.array([-999.0, 1e9], "f4")}
    save("missing_values.nc", "f4", junk, several, unlimited=("time", "lat", "lon"), chunksizes=(4, 2, 2), **deflated)
    save("group.nc", "f4", stored(VALUES, netCDF4.default_fillvals["f4"]), group="model/run", **deflated)
    save("zstandard.nc", "f4", stored(VALUES, 1e20), fill=1e20, compression="zstd")
    save("szip.nc", "f4", stored(VALUES, 1e20), fill=1e20, compression="szip")
    save("classic_model.nc", "f8", VALUES, kind="NETCDF4_CLASSIC", **deflated)
    save_by_h5py("latest.nc")


def check():
    for path in sorted(FOLDER.glob("*.nc")):
        with netCDF4.Dataset(path) as file:
            found = file["model/run/t" if path.name == "group.nc" else "t"][:]
        found = numpy.ma.filled(found.astype("f8"), numpy.nan)
        if not numpy.array_equal(found, VALUES, equal_nan=True):
            sys.exit(f"{path.name}: netCDF4-python does not decode to the expected field")
        print(f"{path.name}: ok")


if __name__ == "__main__":
    if "--check" not in sys.argv:
        FOLDER.mkdir(exist_ok=True)
        main()
    publish_attributes()
    check()
