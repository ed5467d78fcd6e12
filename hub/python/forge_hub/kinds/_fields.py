"""Converts climate fields to NetCDF files, and puts their coordinates back on the EOFs and PCs."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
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
#: The customary names of dimensions, as in the hub.
_ENSEMBLE_NAMES = ("member", "member_id", "number", "realization", "ens", "ensemble", "ensemble_member")
_TIME_NAMES = ("time", "times", "t", "date", "valid_time", "time_counter", "year", "month", "day")
#: Matches the name or the attributes of every coordinate that the hub takes for latitudes.
_LATITUDE = re.compile(r"lat|degrees?_?n", re.IGNORECASE)
_PER_MODE = ["eigenvalue", "variance_fraction", "variance_fraction_error", "north_error"]
_RESULT_NAMES = {*_PER_MODE, "mode", "eof", "pc", "weight"}


def sample_dims(field: Any, dim: Hashable) -> dict[Hashable, str]:
    """Return the dimensions of a DataArray's samples, members first, with the names by which the hub recognizes them.

    `dim` names one or both of them. A member dimension with a customary name or CF attributes need not be named.
    """
    named = list(dim) if isinstance(dim, tuple) and dim and dim not in field.dims else [dim]
    for each in named:
        if each not in field.dims:
            detail = f"the data has no dimension `{each}`; its dimensions are {', '.join(map(str, field.dims))}"
            raise InvalidRequestError(detail, "invalid_request", ["name the dimension of the samples with `dim=`"])
    ensembles = [each for each in field.dims if field.sizes[each] > 1 and _is_ensemble(field, each)]
    dims = list(dict.fromkeys([*ensembles, *named]))
    # As in xeofs, the order of `dim` does not matter. It decides only if nothing else tells time from the members.
    dims.sort(key=lambda each: _is_time(field, each))
    *members, time = dims
    if len(members) > 1 or any(_is_time(field, each) for each in members):
        detail = f"`dim` may name one time dimension and one member dimension, but it names {', '.join(map(str, dims))}"
        raise InvalidRequestError(
            detail, "invalid_request", ["remove the extra dimensions with xarray's sel(), or combine them with stack()"]
        )
    renamed = dict.fromkeys(members, "member") | {time: "time"}
    for name in renamed.values():
        if name in field.dims and name not in renamed:
            detail = f"`dim` leaves out the dimension `{name}`, and a spatial dimension cannot have that name"
            fixes = [
                "to treat its entries as observations, add it to `dim`",
                "otherwise choose one entry with xarray's sel(), or rename() the dimension",
            ]
            raise InvalidRequestError(detail, "invalid_request", fixes)
    return renamed


def with_member_dim(members: Sequence[Any], dim: Hashable) -> Hashable:
    """Return `dim` with the member dimension that all arrays have, so that it counts even where its length is 1."""
    arrays = [member for member in members if is_a(member, "xarray", "DataArray")]
    for array in arrays:
        dims = tuple(sample_dims(array, dim))
        if len(dims) > 1 and all(set(dims) <= set(other.dims) for other in arrays):
            return dims
    return dim


def _is_ensemble(field: Any, dim: Hashable) -> bool:
    attrs = field[dim].attrs
    return (
        str(dim).lower() in _ENSEMBLE_NAMES or attrs.get("standard_name") == "realization" or attrs.get("axis") == "E"
    )


def _is_time(field: Any, dim: Hashable) -> bool:
    return str(dim).lower() in _TIME_NAMES or field[dim].dtype.kind == "m" or _dates(field[dim].variable) is not None


def portable(field: Any, dim: Hashable) -> Any:
    """Return as much of a DataArray as a classic NetCDF file can hold, with `time` and any `member` first.

    It is built from the values, because the encoding that they were read with could round them again.
    """
    import xarray

    renamed = sample_dims(field, dim)
    if field.dtype.kind not in "fiub":
        raise InvalidRequestError(f"the data must be real numbers, but has dtype {field.dtype}", "invalid_request")
    field = field.transpose(*reversed(renamed), ...)
    time = field.dims[0]
    has_dated_index = _dates(field[time].variable) is not None
    coordinates: dict[Hashable, Any] = {}
    for name, coordinate in field.coords.items():
        variable = coordinate.variable
        is_per_sample = time in variable.dims and set(variable.dims) <= set(renamed)
        # Other dates, such as WRF's XTIME, are the samples' times only if the index has none.
        if is_per_sample and (name == time or not has_dated_index) and _dates(variable) is not None:
            sent = _portable_dates(variable)
        elif name == time:
            sent = _portable_times(variable)
        else:
            sent = _portable_coordinate(name, variable, renamed)
        if sent is None:
            continue
        sent.dims = tuple(renamed.get(own, own) for own in sent.dims)
        key = name if name in field.dims or _is_name(name) else _ascii(name)
        if name == time and has_dated_index:
            key = "time"
        elif key in renamed.values() and (sent.dims != (key,) or (key == "time" and has_dated_index)):
            key = unused_name(key, {*renamed.values(), *field.coords})
        coordinates[key] = sent
    values = field.values.astype("f4" if field.dtype == "f4" else "f8", copy=False)
    dims = [renamed.get(own, own) for own in field.dims]
    name = None if field.name is None else unused_name(_ascii(field.name), {*dims, *field.dims, *coordinates})
    return xarray.DataArray(values, coordinates, dims, name, _attributes(field.attrs))


def _portable_dates(coordinate: Any) -> Any:
    import xarray

    encoding = {"units": "seconds since 1970-01-01", "dtype": "f8", "_FillValue": None}
    attributes = {key: value for key, value in _attributes(coordinate.attrs).items() if key not in encoding}
    attributes.pop("calendar", None)
    return xarray.Variable(coordinate.dims, _dates(coordinate), attributes, encoding)


def _portable_times(index: Any) -> Any:
    """Return an index that has no dates, marked as the time. The hub refuses to fit a trend to one that is text."""
    import numpy
    import xarray

    attributes = _attributes(index.attrs) | {"axis": "T"}
    if index.dtype.kind == "m":
        values = index.values / numpy.timedelta64(1, "s")
        attributes["units"] = "seconds"
    else:
        values = _values(index.values)
    if values is None:
        values = numpy.array([str(label) for label in index.values], object)
    return xarray.Variable(index.dims, values, attributes, {"_FillValue": None})


def _portable_coordinate(name: Hashable, coordinate: Any, samples: Collection[Hashable]) -> Any:
    """Return a coordinate as it is sent, or None if NetCDF cannot hold it or the hub has no use for it."""
    import xarray

    first_sample = {own: 0 for own in coordinate.dims if own in samples}
    if 0 < len(first_sample) < coordinate.ndim:
        # WRF repeats its grid for each time step. Latitudes that do change are sent in full, for the hub to judge.
        first = coordinate.isel(first_sample)
        description = f"{name} {coordinate.attrs.get('standard_name')} {coordinate.attrs.get('units')}"
        if first.broadcast_equals(coordinate):
            coordinate = first
        elif not _LATITUDE.search(description):
            return None
    values = _values(coordinate.values)
    if values is None:
        return None
    return xarray.Variable(coordinate.dims, values, _attributes(coordinate.attrs), {"_FillValue": None})


def _ascii(name: Hashable) -> str:
    """Return a name that NetCDF accepts, and by which the hub can still tell two variables apart."""
    return re.sub(r"\W", "_", str(name).encode("ascii", "backslashreplace").decode())


def _is_name(name: Hashable) -> bool:
    return isinstance(name, str) and bool(_NAME.fullmatch(name))


def _dates(coordinate: Any) -> Any:
    """Return a coordinate's dates in UTC or in their own calendar, or None if it has other labels."""
    import xarray

    flat = coordinate if coordinate.ndim == 1 else xarray.Variable("flat", coordinate.values.ravel())
    index = flat.to_index()
    if is_a(index, "pandas", "PeriodIndex"):
        index = index.to_timestamp()
    if getattr(index, "tz", None):
        index = index.tz_convert(None)
    if is_a(index, "pandas", "DatetimeIndex") or is_a(index, "xarray", "CFTimeIndex"):
        return index.values.reshape(coordinate.shape)
    return None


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
    is_single = len(members) == 1
    own_dims = [list(sample_dims(each, dim)) if is_a(each, "xarray", "DataArray") else [] for each in members]
    dims = own_dims[0]
    if not is_single and any(len(own) > 1 for own in own_dims):
        # Several ensembles need not have the same members or times, so their samples are numbered consecutively.
        pairs = zip(members, own_dims, strict=True)
        members = [each.stack(sample=own, create_index=False) if own else each for each, own in pairs]
        dims = ["sample"]
    dim = dims[-1]
    grid = {name: size for name, size in members[0].sizes.items() if name not in dims}
    is_labelled = dim in members[0].coords
    leading = {name: members[0].sizes[name] for name in dims[:-1]}
    joined = _joined_coordinates(members, dim)
    clashes = _RESULT_NAMES & {*dims, *grid}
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
        labelled = result[[name for name in _PER_MODE if name in result]].reset_coords(drop=True)
        labelled["eof"] = (("mode", *grid), result["eof"].values.reshape(-1, *grid.values()), result["eof"].attrs)
        labelled["pc"] = ((*leading, samples, "mode"), pc.values.reshape(*leading.values(), -1, pc.shape[1]), pc.attrs)
        labelled["weight"] = (tuple(grid), result["weight"].values.reshape(*grid.values()), result["weight"].attrs)
        if is_labelled and dim not in own.coords and "time" in pc.coords:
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
