"""Applies the rule of `_labels` to the arguments of each built-in kind.

Each function replaces entries of a spec by aligned ones, and may return a function that labels the job's result.
"""

from __future__ import annotations

import dataclasses
import os
import sys
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from typing import Any

from . import _arrays, _fields, _labels
from ._arrays import is_a
from ._labels import misaligned

Spec = dict[str, Any]
Label = Callable[[Any], Any]

#: The axes of A, B and C, which are also those of the result.
_SUBSCRIPTS = {
    "gemm": ("ik", "kj", "ij"),
    "gemv": ("ik", "k", "i"),
    "gemm_batched": ("bik", "bkj", "bij"),
    "syrk": ("ik", "", "ii"),
    "cholesky": ("ii", "", "ii"),
}
#: The columns from which the hub takes storm IDs, in its order of preference.
_STORM_IDS = ("tcid", "sid", "ibtracsid", "storm_id", "track_id", "event_id", "id", "track", "storm", "usa_atcf_id")


def monte_carlo(spec: Spec) -> Label | None:
    """Align the assets of a portfolio, and the bounds of an integral with its variables."""
    if "params" not in spec:
        return None
    params = spec["params"] = dict(spec["params"].items())
    labels = _labels.align(params, {"covariance": "aa", "weights": "a", "mean": "a", "lower": "x", "upper": "x"})
    variables = [f"x{at}" for at in range(len(labels.get("x", ())))]
    if set(variables) & set(labels.get("x", ())):
        bounds = {**params, "expression": dict.fromkeys(variables)}
        _labels.align(bounds, dict.fromkeys(("expression", "lower", "upper"), "x"))
        params.update({name: bounds[name] for name in params.keys() & {"lower", "upper"}})
    params.update(
        {name: _labels.vector(params[name]) for name in params.keys() & {"weights", "mean", "lower", "upper"}}
    )
    if is_a(params.get("constants"), "pandas", "Series"):
        params["constants"] = params["constants"].to_dict()
    return (lambda estimate: dataclasses.replace(estimate, assets=tuple(labels["a"]))) if "a" in labels else None


def _subscripts(spec: Spec) -> dict[str, str]:
    """Return the axes of each operand as it is passed. The hub rejects an unknown operation, which has none."""
    known = _SUBSCRIPTS.get(spec.get("op", "gemm"), ())
    subscripts = {name: axes for name, axes in zip("ABC", known, strict=False) if axes}
    for name, axes in subscripts.items():
        if spec.get(f"trans{name}"):
            subscripts[name] = axes[:-2] + axes[-2:][::-1]
    return subscripts


def result_axes(kind: str, spec: Spec, argument: str) -> list[int] | None:
    """Return the axes of an argument that the result has too, or None for all."""
    if kind == "blas":
        subscripts = _subscripts(spec)
        return [at for at, axis in enumerate(subscripts.get(argument, "")) if axis in subscripts["C"]]
    return None if kind == "climate_pca" and argument == "members" else []


def blas(spec: Spec) -> Label | None:
    """Align the operands. The result is a DataArray if any of them is, and otherwise a pandas object if any is."""
    subscripts = _subscripts(spec)
    if not subscripts:
        return None
    arrays = {name: spec[name] for name in subscripts if is_a(spec.get(name), "xarray", "DataArray")}
    dims = _result_dims(arrays, subscripts)
    found = _labels.align(spec, subscripts)
    labels = [found.get(axis) for axis in subscripts["C"]]
    if not arrays:
        is_pandas = any(is_a(spec.get(name), "pandas", "Series", "DataFrame") for name in subscripts)
        return (lambda result: _labels.frame(result, labels)) if is_pandas else None
    xarray = sys.modules["xarray"]
    parts = [
        spec[name].coords.to_dataset().drop_dims(set(spec[name].dims) - set(dims), errors="ignore") for name in arrays
    ]
    # As in xarray's arithmetic, a coordinate on which the operands disagree is left out.
    merged = xarray.merge(parts, compat="minimal", join="override", combine_attrs="drop_conflicts").copy(deep=True)
    for dim, own in zip(dims, labels, strict=True):
        if own is not None and dim not in merged.coords:
            levels = _arrays.level_coordinates(own, dim)
            taken = {*merged.coords, *dims} - {dim}
            merged = merged.assign_coords({name: level for name, level in levels.items() if name not in taken})
    return lambda result: xarray.DataArray(result, merged.coords, dims)


def _result_dims(arrays: Mapping[str, Any], subscripts: Mapping[str, str]) -> list[Hashable]:
    """Return the dimensions of the result, and check that DataArrays name each axis alike and different ones apart."""
    names: dict[str, Hashable] = {}
    for name, array in arrays.items():
        if subscripts[name] == "ii":
            return list(array.dims)
        for axis, dim in zip(subscripts[name], array.dims, strict=False):
            if names.setdefault(axis, dim) != dim or len(set(names.values())) < len(names):
                shown = " and ".join(str(each.dims) for each in arrays.values())
                detail = f"the names or the order of the operands' dimensions do not fit this operation: {shown}"
                raise misaligned(detail, "use xarray's transpose() or rename()")
    dims = [names.get(axis, f"dim_{axis}") for axis in subscripts["C"]]
    return [dims[0], f"{dims[0]}_2"] if subscripts["C"] == "ii" else dims


def members_of(data: Any) -> list[Any]:
    """Return the members of a climate field, which may be a single one."""
    is_one = isinstance(data, (str, os.PathLike, Mapping)) or hasattr(data, "shape") or not isinstance(data, Iterable)
    members = [data] if is_one else list(data)
    for member in members:
        if isinstance(member, Mapping) and not is_a(member, "xarray", "Dataset"):
            raise TypeError("the members must be a list, not a dict; pass list(data.values())")
    return members


def climate_pca(spec: Spec, dim: Hashable) -> Label | None:
    """Align the members, the areas and the latitudes with the grid of the first member."""
    if not isinstance(spec.get("weights", ""), str):
        raise TypeError("`weights` must be the name of a weighting; pass your own cell areas as `area`")
    members = members_of(spec.get("members", ()))
    first = members[0] if members else None
    named = {f"members[{at}]": member for at, member in enumerate(members)}
    arguments = named | {name: spec[name] for name in ("area", "lat") if name in spec}
    label: Label | None = None
    if any(is_a(member, "pandas", "DataFrame") for member in members):
        points = _labels.align(arguments, {name: (name, "p") if name in named else "p" for name in arguments})
        arguments |= {name: _labels.vector(arguments[name]) for name in arguments.keys() - named.keys()}
        label = _fields.eof_frames(points["p"], [points.get(name) for name in named])
        _require_plain_rows(spec, {name: points.get(name) for name in named})
    elif is_a(first, "xarray", "DataArray"):
        samples = _fields.sample_dims(first, dim)
        if "area" not in spec and spec.get("area_var") in members[0].coords:
            arguments["area"] = members[0][spec.pop("area_var")]
        arguments = {name: _on_grid(value, name, first, samples) for name, value in arguments.items()}
        label = _fields.eof_labels(members, dim)
    elif first is None or isinstance(first, (str, os.PathLike)):
        for name, value in arguments.items():
            # The hub matches numeric coordinates itself, except those of `lat`, which is a plain array.
            is_netcdf = is_a(value, "xarray", "DataArray") and name != "lat"
            indexes = _labels.of(value)
            if is_netcdf:
                samples = _fields.sample_dims(value, dim) if name in named else {dim: "time"}
                indexes = [value.indexes[key] for key in value.indexes if key not in samples]
            if any(own is not None and not (is_netcdf and own.dtype.kind in "fiu") for own in indexes):
                detail = f"cannot match the labels of `{name}` to the data, because the data is given as a file name"
                raise misaligned(detail, "open the file with xarray")
    elif is_a(arguments.get("area"), "xarray", "DataArray"):
        arguments["area"] = arguments["area"].values  # A plain array has no labels to match.
    if members:
        spec["members"] = [arguments.pop(name) for name in named]
    spec.update(arguments)
    if is_a(spec.get("area"), "xarray", "DataArray"):
        spec["area_var"] = "field"
    return label


def _require_plain_rows(spec: Spec, indexes: Mapping[str, Any]) -> None:
    """Reject the indexes of DataFrames that bear on the analysis, because the hub sees only the rows' positions."""
    labelled = {name: index for name, index in indexes.items() if index is not None and not _labels.is_default(index)}
    has_own_means = spec.get("center") == "member"
    for name, index in labelled.items():
        if has_own_means and index.nlevels > 1:
            raise misaligned(
                f"cannot tell which ensemble member each row of `{name}` belongs to",
                "pass a DataArray with a member dimension",
            )
        if spec.get("detrend"):
            _require_even_steps(name, index)
    if spec.get("detrend") and len(labelled) > 1 and not has_own_means:
        first, *later = labelled.values()
        _require_even_steps("members", first.append(later))


def _require_even_steps(name: str, index: Any) -> None:
    """Reject an index unless it has dates or numbers without gaps."""
    if len(index) < 3:
        return
    if not (hasattr(index, "asi8") or index.dtype.kind in "fiu"):
        raise misaligned(f"cannot detrend `{name}`: its index has neither dates nor numbers", "use to_datetime()")
    times = (index.values if index.dtype.kind in "fiu" else index.asi8).astype(float)
    steps = times[1:] - times[:-1]
    # Months differ in length by up to 11%.
    if abs(steps - steps[0]).max() > 0.12 * abs(steps[0]):
        raise misaligned(f"cannot detrend `{name}`: its index is unevenly spaced", "pass a DataArray with dates")


def _on_grid(value: Any, name: str, field: Any, samples: Collection[Hashable]) -> Any:
    """Return a labelled member, area or latitude as a DataArray in the order of `field`, as far as the hub cannot."""
    import pandas
    import xarray

    grid = {key: size for key, size in field.sizes.items() if key not in samples and size > 1}
    if not _labels.of(value):
        return value
    if not isinstance(value, xarray.DataArray):
        value = pandas.Series(value) if isinstance(value, Mapping) else value
        value = xarray.DataArray(value.rename_axis(*grid) if len(grid) == value.ndim == 1 else value)
    value = value.transpose(..., *(key for key in field.dims if key in value.dims))
    for at, key in enumerate(value.dims):
        if key in samples or value.sizes[key] == 1:
            continue
        own = value.indexes.get(key)
        wanted = field.indexes.get(key)
        # The hub recognizes coordinates under other names, with rounding errors, and in either longitude convention.
        is_for_hub = name != "lat" and all(each is None or each.dtype.kind in "fiu" for each in (own, wanted))
        if key not in grid and not is_for_hub:
            raise misaligned(f"`{name}` has the dimension `{key}`, but the field has {field.dims}", "use rename()")
        if own is not None and wanted is not None and (not is_for_hub or set(own) == set(wanted)):
            value = _labels.take(value, at, _labels.positions(own, wanted, f"`{name}`", f"the field's `{key}`"))
    return value.squeeze().variable.set_dims(grid).values if name == "lat" else value


def cat_model(spec: Spec) -> Label | None:
    """Align the rates with the storms and the damage ratios with their wind speeds, and keep the labels' types."""
    if isinstance(spec.get("vulnerability"), Mapping):
        spec["vulnerability"] = _curve(spec["vulnerability"])
    if isinstance(spec.get("vulnerabilities"), Mapping):
        spec["vulnerabilities"] = {str(name): _curve(curve) for name, curve in spec["vulnerabilities"].items()}
    spec.update({name: [spec[name]] for name in ("group_by", "export") if isinstance(spec.get(name), str)})
    ids = None
    if is_a(spec.get("tracks"), "pandas", "DataFrame"):
        spec["tracks"], ids = _storms(spec["tracks"], spec.get("tracks_columns", {}))
    own = next(iter(_labels.of(spec.get("rates"))), None)
    # A default index holds positions, unless the storms have just those numbers as IDs.
    if own is not None and (not _labels.is_default(own) or set(own) == set(ids or ())):
        if ids is None:
            detail = "cannot align the labels of `rates` unless `tracks` is a DataFrame with storm IDs"
            raise misaligned(detail, "read the tracks with pandas")
        arguments = {"tracks": dict.fromkeys(ids), "rates": spec["rates"]}
        _labels.align(arguments, {"tracks": "s", "rates": "s"})
        spec["rates"] = arguments["rates"]
    labels = {}
    if spec.get("group_by") and is_a(spec.get("exposure"), "pandas", "DataFrame"):
        exposure = _arrays.flat(spec["exposure"])
        wanted = set(map(_arrays.normalized, spec["group_by"]))
        labels = {
            name: exposure[name].dropna().unique().tolist() for name in exposure if _arrays.normalized(name) in wanted
        }

    def label(losses: Any) -> Any:
        elt = losses.elt
        if ids is not None:
            elt = elt.assign(storm_id=list(map(_typed(ids), elt["storm_id"])))
        tables = {name: table for name in ("groups", "group_elt") if (table := getattr(losses, name)) is not None}
        for column, values in labels.items():
            level = str(column).strip()
            tables = {name: table.rename(index=_typed(values), level=level) for name, table in tables.items()}
        return dataclasses.replace(losses, elt=elt, **tables)

    return label


def _typed(labels: Iterable[Any]) -> Callable[[str], Any]:
    """Return a function that finds a label by its text. The hub's tables have text, but a join needs the type."""
    by_text = {str(each).strip(): each for each in labels}
    return lambda text: by_text.get(text, text)


def _curve(curve: Any) -> Any:
    """Return a vulnerability curve whose damage ratios are in the order of its wind speeds."""
    if not isinstance(curve, Mapping):
        return curve
    curve = dict(curve)
    _labels.align(curve, {"v": "v", "mdr": "v"})
    return {name: _labels.vector(value) for name, value in curve.items()}


def _storms(tracks: Any, mapping: Mapping[str, str]) -> tuple[Any, list[Any] | None]:
    """Return the tracks with the IDs and times of their index as columns, and the IDs in order of appearance."""

    def find(names: Iterable[Any], wanted: Iterable[Any]) -> Any:
        known = {_arrays.normalized(name): name for name in names}
        return next((known[key] for key in map(_arrays.normalized, wanted) if key in known), None)

    names = [*tracks.columns, *filter(None, tracks.index.names)]
    if find(names, ("tc_number", "tc_num", 9)) is not None and not mapping:
        return tracks, None  # STORM, whose columns are fixed
    mapped = [mapping[key] for key in ("track", "storm_id") if key in mapping]
    candidates = mapped or (("track",) if find(names, ["dt_h"]) else ()) + _STORM_IDS
    levels = list(tracks.index.names)
    for at in [at for at, name in enumerate(levels) if name is None]:
        values = tracks.index.get_level_values(at)
        if values.dtype.kind == "M":
            levels[at] = None if find([*names, *levels], ["time"]) else "time"
        # Unlike row numbers, an ID is repeated from one row to the next, or is a repeated name.
        elif find([*names, *levels], candidates) is None and (
            (values[1:] == values[:-1]).any() or (values.dtype.kind == "O" and not values.is_unique)
        ):
            levels[at] = "track"
    tracks = _arrays.flat(tracks.rename_axis(levels))
    column = find(tracks.columns, candidates)
    if column is None:
        return tracks, None
    # IBTrACS has a row of units, whose ID is blank.
    return tracks, [each for each in tracks[column].dropna().unique().tolist() if str(each).strip()]
