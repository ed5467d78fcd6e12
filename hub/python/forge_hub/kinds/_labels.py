"""Matches the labels of pandas objects, DataArrays and dicts, because the hub matches arrays by position.

There is one rule: arguments that share an axis must have the same labels along it, and are put in the order of the
first. An argument without labels is taken by position, provided that the others agree on the order.
"""

from __future__ import annotations

import sys
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

from ..errors import InvalidRequestError
from ._arrays import is_a

_SHOWN_MAX = 5


def misaligned(detail: str, remedy: str) -> InvalidRequestError:
    """Return the error for labels that cannot be matched."""
    return InvalidRequestError(detail, "invalid_request", [f"{remedy}, or pass NumPy arrays to match by position"])


def of(value: Any) -> list[Any]:
    """Return the labels along each axis, or None for an axis without any. An unlabelled type has no entries."""
    if is_a(value, "pandas", "Series", "DataFrame"):
        return list(value.axes)
    if is_a(value, "xarray", "DataArray"):
        return [value.indexes.get(dim) for dim in value.dims]
    return [list(value)] if isinstance(value, Mapping) else []


def is_default(labels: Any) -> bool:
    """Return whether labels are only the row numbers that pandas makes up."""
    return is_a(labels, "pandas", "RangeIndex") and labels.name is None and (labels.start, labels.step) == (0, 1)


def table(value: Any) -> Any:
    """Return a dict of columns, or a list of labelled rows, as a DataFrame, and anything else as it is."""
    is_dict = isinstance(value, Mapping)
    lines = value.values() if is_dict else value if isinstance(value, (list, tuple)) else ()
    first = next(iter(lines), None)
    rank = getattr(first, "ndim", int(isinstance(first, (Mapping, list, tuple))))
    if not (of(first) or (is_dict and rank)):
        return value
    import pandas

    def line(each: Any) -> Any:
        return each.to_pandas() if is_a(each, "xarray", "DataArray") else each

    if rank > 1:
        raise misaligned(
            "a list or dict of labelled matrices cannot be aligned by its row and column labels",
            "combine them with xarray.concat()",
        )
    return pandas.DataFrame({key: line(each) for key, each in value.items()} if is_dict else list(map(line, value)))


def square(matrix: Any) -> Any:
    """Return a symmetric DataFrame that has names along only one axis with the same ones along the other."""
    if is_a(matrix, "pandas", "DataFrame") and len(matrix.index) == len(matrix.columns):
        for axis, other in enumerate(matrix.axes[::-1]):
            if is_default(matrix.axes[axis]) and set(other) != set(matrix.axes[axis]):
                return matrix.set_axis(other, axis=axis)
    return matrix


def positions(labels: Any, wanted: Any, name: str, reference: str) -> list[int] | None:
    """Return where each of the `wanted` labels is among `labels`, or None if they are in that order already."""
    if (hasattr(labels, "equals") and labels.equals(wanted)) or list(labels) == list(wanted):
        return None
    found = {label: at for at, label in enumerate(labels)}
    known = dict.fromkeys(wanted)
    differences = {
        "missing": [label for label in known if label not in found],
        "unexpected": [label for label in found if label not in known],
    }
    problems = [
        f"{what} {', '.join(map(repr, each[:_SHOWN_MAX]))}{', …' if len(each) > _SHOWN_MAX else ''}"
        for what, each in differences.items()
        if each
    ]
    if problems or len(found) < len(labels) or len(known) < len(wanted):
        detail = f"cannot align the labels of {name} with {reference}: {'; '.join(problems) or 'some are duplicates'}"
        raise misaligned(detail, "give them the same unique labels")
    return [found[label] for label in wanted]


def take(value: Any, axis: int, order: list[int] | None) -> Any:
    """Return a labelled value, reordered along an axis by the result of `positions`."""
    if order is None:
        return value
    if isinstance(value, Mapping):
        items = list(value.items())
        return dict(items[at] for at in order)
    return value.isel({value.dims[axis]: order}) if is_a(value, "xarray", "DataArray") else value.take(order, axis=axis)


def vector(value: Any) -> Any:
    """Return a labelled vector as a list, and anything else as it is."""
    if isinstance(value, Mapping):
        return list(value.values())
    return value.to_numpy().tolist() if of(value) else value


def align(arguments: dict[str, Any], subscripts: Mapping[str, Sequence[Hashable]]) -> dict[Hashable, Any]:
    """Replace arguments by aligned ones, and return the labels of each axis.

    `subscripts` names the axes of each argument, as in ``einsum``.
    """
    first: dict[Hashable, tuple[Any, str]] = {}
    unlabelled: dict[Hashable, str] = {}
    reordered: dict[Hashable, str] = {}
    for name, axes in subscripts.items():
        if arguments.get(name) is None:
            continue
        value = table(arguments[name])
        value = square(value) if len(set(axes)) < len(axes) else value
        labels = of(value) or [None] * len(axes)
        if len(labels) != len(axes):
            detail = f"`{name}` must be {len(axes)}-D, but this {type(value).__name__} is {len(labels)}-D"
            raise InvalidRequestError(detail, "invalid_request")
        for at, (axis, own) in enumerate(zip(axes, labels, strict=True)):
            place = f"the {('rows', 'columns')[at]} of `{name}`" if len(axes) == 2 else f"`{name}`"
            if own is None:
                unlabelled[axis] = place
                continue
            wanted, reference = first.setdefault(axis, (own, place))
            if order := positions(own, wanted, place, reference):
                value, reordered[axis] = take(value, at, order), f"{reference} and {place}"
        arguments[name] = value
    for axis in reordered.keys() & unlabelled.keys():
        detail = f"the labels of {reordered[axis]} differ in order, so the order of {unlabelled[axis]} is ambiguous"
        raise misaligned(detail, "label all of them")
    return {axis: labels for axis, (labels, _) in first.items()}


def frame(values: Any, labels: Sequence[Any]) -> Any:
    """Return a vector as a Series, or a matrix as a DataFrame."""
    pandas = sys.modules["pandas"]
    return (pandas.Series if len(labels) == 1 else pandas.DataFrame)(values, *labels)
