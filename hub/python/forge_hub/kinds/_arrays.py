"""Converts NumPy, pandas and xarray objects to the files of the built-in kinds, and puts labels back on results.

These libraries are optional, so they are imported only once a caller has passed, or asked for, one of their objects.
"""

from __future__ import annotations

import io
import re
import sys
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

from ..errors import InvalidRequestError
from ..files._blobs import Buffer

#: The attributes by which the hub recognizes a coordinate. Others, such as a packed valid range, may be stale.
_CF_ATTRIBUTES = ("units", "standard_name", "axis")


def is_a(value: object, module: str, *classes: str) -> bool:
    """Return whether a value is an instance of a library's class, without importing the library."""
    library = sys.modules.get(module)
    return library is not None and isinstance(value, tuple(getattr(library, name) for name in classes))


def npy(value: Any, field: str) -> list[Buffer]:
    """Return the parts of a `.npy` file. A contiguous array is not copied, and masked values become NaN."""
    import numpy

    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, numpy.ma.MaskedArray):
        value = numpy.where(numpy.ma.getmaskarray(value), numpy.nan, value.data)
    array = numpy.asarray(value, order="C")
    if array.dtype == object and is_a(value, "pandas", "DataFrame") and all(t.kind in "fiub" for t in value.dtypes):
        # The columns are nullable, or some are Boolean, as those of `get_dummies` are.
        array = numpy.asarray(value.astype("f8"), order="C")
    if array.dtype.kind not in "fiub":
        detail = f"`{field}` must be an array of real numbers, but this {type(value).__name__} has dtype {array.dtype}"
        raise InvalidRequestError(detail, "invalid-request", ["convert it to a dense array of floats"])
    header = io.BytesIO()
    numpy.lib.format.write_array_header_1_0(header, numpy.lib.format.header_data_from_array_1_0(array))
    return [header.getvalue(), array.reshape(-1).view(numpy.uint8).data]


def normalized(name: Hashable) -> str:
    """Return a column's name as the hub compares it."""
    return "_".join(re.findall(r"[^\W_]+", str(name))).lower()


def flat(frame: Any) -> Any:
    """Return a DataFrame with the named levels of its index as columns, unless it has such columns already."""
    levels = [name for name in frame.index.names if name is not None and name not in frame.columns]
    return frame.reset_index(levels) if levels else frame


def csv(frame: Any) -> list[Buffer]:
    """Return a DataFrame as a CSV file, with the levels of its index that have a name."""
    return [flat(frame).to_csv(index=False).encode()]


def require_dim(field: Any, dim: Hashable) -> None:
    """Raise `InvalidRequestError` unless a DataArray has the dimension of the samples."""
    if dim not in field.dims:
        detail = f"the data has no dimension `{dim}`; its dimensions are {', '.join(map(str, field.dims))}"
        raise InvalidRequestError(detail, "invalid-request", ["name the dimension of the samples with `dim=`"])


def netcdf(field: Any, dim: Hashable) -> list[Buffer]:
    """Return a DataArray as a NetCDF file with the variable `field`, whose first dimension, `time`, is `dim`.

    The file is built from the values, because the encoding that they were read with could round them again.
    """
    import xarray

    require_dim(field, dim)
    if field.dtype.kind not in "fiub":
        raise InvalidRequestError(f"the data must be real numbers, but has dtype {field.dtype}", "invalid-request")
    field = field.transpose(dim, ...)

    def plain(array: Any, dims: Sequence[Hashable], fill: float | None) -> Any:
        attributes = {name: str(array.attrs[name]) for name in _CF_ATTRIBUTES if name in array.attrs}
        values = array.values.astype("f4" if array.dtype == "f4" else "f8", copy=False)
        return xarray.Variable(dims, values, attributes, {"_FillValue": fill})

    coordinates = {
        name: plain(coordinate, coordinate.dims, None)
        for name, coordinate in field.coords.items()
        if coordinate.dims and dim not in coordinate.dims and coordinate.dtype.kind in "fiu"
    }
    times = field[dim].values
    if times.dtype.kind == "M" or any(hasattr(time, "calendar") for time in times[:1]):
        encoding = {"units": "seconds since 1970-01-01", "dtype": "f8", "_FillValue": None}
        coordinates["time"] = xarray.Variable("time", times, encoding=encoding)
    dataset = xarray.Dataset({"field": plain(field, ("time", *field.dims[1:]), float("nan"))}, coordinates)
    # Only a variable along the unlimited dimension may exceed 2 GiB.
    return [dataset.to_netcdf(engine="scipy", format="NETCDF3_64BIT", unlimited_dims=["time"])]


def eof_labels(members: Sequence[Any], dim: Hashable) -> Callable[[Any], Any]:
    """Return a function that gives the hub's Dataset the grid of the first DataArray, and the labels of `dim`."""
    field, samples = members[0], len(members) == 1
    indexes: list[Any] = [getattr(member, "indexes", {}).get(dim) for member in members]
    grid = {name: size for name, size in field.sizes.items() if name != dim}
    coordinates = {
        name: coordinate.variable.copy()
        for name, coordinate in field.coords.items()
        if dim not in coordinate.dims or (samples and coordinate.dims == (dim,))
    }

    def label(result: Any) -> Any:
        import xarray

        if not isinstance(result, xarray.Dataset):
            return result
        eof, weight, pc = result["eof"], result["weight"], result["pc"]
        labelled = result[["eigenvalue", "variance_fraction", "north_error"]].assign(
            eof=(("mode", *grid), eof.values.reshape(-1, *grid.values()), eof.attrs),
            pc=((dim, "mode"), pc.values, pc.attrs) if samples else pc,
            weight=(tuple(grid), weight.values.reshape(*grid.values()), weight.attrs),
        )
        if not samples and "time" not in pc.coords and all(each is not None for each in indexes):
            labelled = labelled.assign_coords({dim: (pc.dims[0], indexes[0].append(indexes[1:]).to_numpy())})
        return labelled.assign_coords(coordinates)

    return label


def eof_frames(points: Any, samples: Sequence[Any]) -> Callable[[Any], Any]:
    """Return a function that labels the EOFs with the columns of DataFrames, and the PCs with their indexes."""
    import pandas

    index = None if any(each is None for each in samples) else samples[0].append(list(samples[1:]))

    def label(result: Any) -> Any:
        if not isinstance(result, dict):
            named = {result["eof"].dims[1]: points, result["pc"].dims[0]: index}
            return result.assign_coords({dim: each.to_numpy() for dim, each in named.items() if each is not None})
        modes = pandas.RangeIndex(1, len(result["eigenvalue"]) + 1, name="mode")
        axes = {"eof": (modes, points), "pc": (index, modes)}
        return result | {name: pandas.DataFrame(result[name], *axes[name]) for name in axes.keys() & result.keys()}

    return label
