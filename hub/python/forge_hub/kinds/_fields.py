"""Converts climate fields to NetCDF files, and puts their coordinates back on the EOFs and PCs."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

from ..errors import InvalidRequestError
from ..files._blobs import Buffer
from ._arrays import is_a, level_coordinates, unused_name

#: The names that the hub's NetCDF output keeps as they are.
_NAME = re.compile(r"[A-Za-z]\w{0,39}", re.ASCII)
#: Attributes that describe the file which an array was read from. xarray does not apply them, so the hub must not.
_STALE = ("valid_min", "valid_max", "valid_range", "coordinates")
#: SciPy stores attributes in its own objects, where these names would replace its fields.
_RESERVED = ("data", "dimensions", "isrec", "itemsize", "maskandscale", "shape", "typecode")
_PER_MODE = ["eigenvalue", "variance_fraction", "north_error"]
_RESULT_NAMES = {*_PER_MODE, "mode", "eof", "pc", "weight"}


def require_dim(field: Any, dim: Hashable) -> None:
    """Raise `InvalidRequestError` unless a DataArray has the dimension of the samples."""
    if dim not in field.dims:
        detail = f"the data has no dimension `{dim}`; its dimensions are {', '.join(map(str, field.dims))}"
        raise InvalidRequestError(detail, "invalid_request", ["name the dimension of the samples with `dim=`"])


def portable(field: Any, dim: Hashable) -> Any:
    """Return as much of a DataArray as a classic NetCDF file can hold. `dim` becomes its first dimension, `time`.

    It is built from the values, because the encoding that they were read with could round them again.
    """
    import xarray

    require_dim(field, dim)
    if field.dtype.kind not in "fiub":
        raise InvalidRequestError(f"the data must be real numbers, but has dtype {field.dtype}", "invalid_request")
    field = field.transpose(dim, ...)
    coordinates = {}
    for name, coordinate in field.coords.items():
        attributes = _attributes(coordinate.attrs)
        dates = _dates(coordinate) if name == dim else None
        if dates is not None:
            encoding = {"units": "seconds since 1970-01-01", "dtype": "f8", "_FillValue": None}
            attributes = {key: value for key, value in attributes.items() if key not in ("units", "calendar")}
            coordinates["time"] = xarray.Variable("time", dates, attributes, encoding)
            continue
        is_per_value = dim in coordinate.dims and coordinate.ndim > 1
        has_usable_name = name in field.dims or (_is_name(name) and name != "time")
        values = _values(coordinate.values) if has_usable_name and not is_per_value else None
        if values is not None:
            dims = ["time" if own == dim else own for own in coordinate.dims]
            coordinates[name] = xarray.Variable(dims, values, attributes, {"_FillValue": None})
    values = field.values.astype("f4" if field.dtype == "f4" else "f8", copy=False)
    name = None if field.name is None else unused_name(_ascii(field.name), {"time", *field.dims, *coordinates})
    return xarray.DataArray(values, coordinates, ("time", *field.dims[1:]), name, _attributes(field.attrs))


def _ascii(name: Hashable) -> str:
    """Return a name that NetCDF accepts, and by which the hub can still tell two variables apart."""
    return re.sub(r"\W", "_", str(name).encode("ascii", "backslashreplace").decode())


def _is_name(name: Hashable) -> bool:
    return isinstance(name, str) and bool(_NAME.fullmatch(name))


def _dates(coordinate: Any) -> Any:
    """Return a coordinate's dates in UTC or in their own calendar, or None if it has other labels."""
    index = coordinate.to_index()
    if is_a(index, "pandas", "PeriodIndex"):
        index = index.to_timestamp()
    if getattr(index, "tz", None):
        index = index.tz_convert(None)
    return index.values if is_a(index, "pandas", "DatetimeIndex") or is_a(index, "xarray", "CFTimeIndex") else None


def _values(array: Any) -> Any:
    """Return an array with a type of classic NetCDF, or None if no type holds it."""
    kind = array.dtype.kind
    if kind == "f":
        return array if array.dtype == "f4" else array.astype("f8")
    if kind in "iu":
        exact = (dtype for dtype in ("i4", "f8") if array.astype(dtype).tolist() == array.tolist())
        return array.astype(next(exact, "U"))
    return array.astype(object) if all(isinstance(each, str) for each in array.flat) else None


def _attributes(attrs: Mapping[Hashable, Any]) -> dict[Hashable, Any]:
    """Return the attributes that are text, a number or a list of numbers."""
    import numpy

    kept: dict[Hashable, Any] = {}
    for name, value in attrs.items():
        if not _is_name(name) or name in _STALE or name in _RESERVED:
            continue
        items = value if isinstance(value, (list, tuple)) or getattr(value, "ndim", 0) == 1 else [value]
        if isinstance(value, str) or name == "units":
            kept[name] = str(value)
        elif len(items) and all(isinstance(item, (int, float, numpy.number)) for item in items):
            numbers = _values(numpy.asarray(items))
            if numbers is not None and numbers.dtype.kind in "fi":
                kept[name] = numbers
    return kept


def netcdf(field: Any) -> list[Buffer]:
    """Return the result of `portable` as a file. An array without a name becomes the variable `field`."""
    dataset = field.to_dataset(name=field.name or "field")
    # Only a variable along the unlimited dimension may exceed 2 GiB, but SciPy corrupts files that have both such a
    # dimension and scalars. The hub takes a coordinate along a dimension of length 1 for a scalar.
    scalars = {name: coordinate.variable for name, coordinate in field.coords.items() if not coordinate.dims}
    if scalars:
        dataset = dataset.expand_dims("scalar_", axis=1)
        dataset = dataset.assign_coords({name: scalar.set_dims("scalar_") for name, scalar in scalars.items()})
    return [dataset.to_netcdf(engine="scipy", format="NETCDF3_64BIT", unlimited_dims=["time"])]


def _joined_coordinates(members: Sequence[Any], dim: Hashable) -> Any:
    """Return a Dataset with the first member's grid, and with the labels of the samples that all members have."""
    import xarray

    first = members[0].coords.to_dataset()
    if len(members) == 1:
        return first.copy(deep=True)
    of_samples = [name for name, coordinate in first.coords.items() if set(coordinate.dims) <= {dim}]
    of_grid = first.drop_vars(of_samples).drop_dims([dim], errors="ignore").copy(deep=True)
    shared = {name for name in of_samples if all(name in getattr(member, "coords", ()) for member in members)}
    if not shared:
        return of_grid
    # One grid point gives each part its length, even if it has only scalar coordinates.
    parts = [member.drop_vars(set(member.coords) - shared) for member in members]
    parts = [part.isel({own: 0 for own in part.dims if own != dim}) for part in parts]
    try:
        joined = xarray.concat(parts, dim, coords="different", compat="equals", combine_attrs="drop_conflicts")
    except (TypeError, ValueError):
        return of_grid  # The labels have different types or calendars. `Metadata.apply` reports their loss.
    return of_grid.assign_coords(joined.coords)


def eof_labels(members: Sequence[Any], dim: Hashable) -> Callable[[Any], Any]:
    """Return a function that gives the hub's Dataset the dimensions and the coordinates of the members."""
    grid = {name: size for name, size in members[0].sizes.items() if name != dim}
    is_single = len(members) == 1
    joined = _joined_coordinates(members, dim)
    clashes = _RESULT_NAMES & {dim, *grid}
    if clashes or "mode" in joined.coords:
        detail = (
            f"the data has a dimension or coordinate `{min(clashes, default='mode')}`, and the result needs that name"
        )
        raise InvalidRequestError(detail, "invalid_request", ["use rename()"])
    joined = joined.drop_vars(_RESULT_NAMES, errors="ignore")

    def label(result: Any) -> Any:
        if not is_a(result, "xarray", "Dataset"):
            return result
        pc = result["pc"]
        # The labels of an ensemble repeat, so they cannot be an index.
        samples = dim if is_single or pc.dims[0] == "time" else "sample"
        own = joined
        if samples != dim and dim in joined.dims:
            own = (joined.reset_index(dim) if dim in joined.xindexes else joined).rename_dims({dim: samples})
        labelled = result[_PER_MODE].reset_coords(drop=True)
        labelled["eof"] = (("mode", *grid), result["eof"].values.reshape(-1, *grid.values()), result["eof"].attrs)
        labelled["pc"] = ((samples, "mode"), pc.values, pc.attrs)
        labelled["weight"] = (tuple(grid), result["weight"].values.reshape(*grid.values()), result["weight"].attrs)
        if not is_single and "member" in pc.coords:
            labelled.coords["member"] = (samples, pc["member"].values, pc["member"].attrs)
        if dim not in own.coords and "time" in pc.coords:
            labelled.coords[dim] = (samples, pc["time"].values, pc["time"].attrs)
        # `Metadata.apply` restores the input's attributes with their own types.
        labelled.attrs = {key: value for key, value in result.attrs.items() if not key.startswith("input_")}
        return labelled.assign_coords(own.coords)

    return label


def eof_frames(points: Any, samples: Sequence[Any]) -> Callable[[Any], Any]:
    """Return a function that labels the EOFs with the columns of DataFrames, and the PCs with their indexes."""
    import pandas

    index = None if any(each is None for each in samples) else samples[0].append(list(samples[1:]))

    def label(result: Any) -> Any:
        if not isinstance(result, dict):
            named = {result["eof"].dims[1]: points, result["pc"].dims[0]: index}
            for dim, labels in named.items():
                if labels is not None:
                    result = result.assign_coords(level_coordinates(labels, dim))
            return result
        modes = pandas.RangeIndex(1, len(result["eigenvalue"]) + 1, name="mode")
        axes = {"eof": (modes, points), "pc": (index, modes)}
        return result | {name: pandas.DataFrame(result[name], *axes[name]) for name in axes.keys() & result.keys()}

    return label
