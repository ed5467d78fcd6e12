"""Converts NumPy, pandas and xarray objects to the files of the built-in kinds, and puts labels back on results.

These libraries are optional, so they are imported only once a caller has passed, or asked for, one of their objects.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Callable, Hashable, Sequence
from typing import Any

from ._blobs import Buffer
from .errors import InvalidRequestError

#: The attributes by which the hub recognizes a coordinate. Others, such as a packed valid range, may be stale.
_CF_ATTRIBUTES = ("units", "standard_name", "axis")


def is_a(value: object, module: str, *classes: str) -> bool:
    """Return whether a value is an instance of a library's class, without importing the library."""
    library = sys.modules.get(module)
    return library is not None and isinstance(value, tuple(getattr(library, name) for name in classes))


def npy(value: Any, field: str) -> list[Buffer]:
    """Return the parts of a `.npy` file. A contiguous array is not copied, and masked values become NaN."""
    import numpy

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


def csv(frame: Any) -> list[Buffer]:
    """Return a DataFrame as a CSV file, with its index if that has a name."""
    return [frame.to_csv(index=any(name is not None for name in frame.index.names)).encode()]


def netcdf(field: Any, dim: Hashable) -> list[Buffer]:
    """Return a DataArray as a NetCDF file whose first dimension, `time`, is `dim`.

    The file is built from the values, because the encoding that they were read with could round them again.
    """
    import xarray

    if dim not in field.dims:
        detail = f"the data has no dimension `{dim}`; its dimensions are {', '.join(map(str, field.dims))}"
        raise InvalidRequestError(detail, "invalid-request", ["name the dimension of the samples with `dim=`"])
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


def eof_labels(field: Any, dim: Hashable, samples: bool) -> Callable[[Any], Any]:
    """Return a function that gives the hub's Dataset the grid of a DataArray, and with `samples` its `dim` too."""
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
        return labelled.assign_coords(coordinates)

    return label


def product_labels(a: Any, b: Any) -> Callable[[Any], Any]:
    """Return a function that labels ``a @ b``, if both are pandas objects or both are DataArrays.

    Raises `InvalidRequestError` if the labels along the contracted axis differ: the product is by position.
    """
    if is_a(a, "pandas", "DataFrame") and is_a(b, "pandas", "DataFrame", "Series"):
        if not a.columns.equals(b.index):
            raise _misaligned("the columns of `a` differ from the index of `b`", "b.loc[a.columns]")
        pandas, index = sys.modules["pandas"], a.index
        if b.ndim == 1:
            return lambda product: pandas.Series(product, index)
        columns = b.columns
        return lambda product: pandas.DataFrame(product, index, columns)
    if is_a(a, "xarray", "DataArray") and is_a(b, "xarray", "DataArray"):
        shared = (*a.dims[:-2], a.dims[-1])
        dims = (*a.dims[:-1], *b.dims[len(shared) :])
        if b.dims[: len(shared)] != shared or len(set(dims)) < len(dims):
            raise _misaligned(f"cannot multiply the dimensions {a.dims} by {b.dims}", "transpose() or rename()")
        for name in shared:
            if name in a.indexes and name in b.indexes and not a.indexes[name].equals(b.indexes[name]):
                raise _misaligned(f"the coordinate `{name}` differs between `a` and `b`", "xarray.align(a, b)")
        both = (*b.coords.items(), *a.coords.items())
        coordinates = {name: each.variable for name, each in both if set(each.dims) <= set(dims)}
        return lambda product: sys.modules["xarray"].DataArray(product, coordinates, dims)
    return lambda product: product


def _misaligned(detail: str, remedy: str) -> InvalidRequestError:
    return InvalidRequestError(detail, "invalid-request", [f"use {remedy}, or pass NumPy arrays"])
