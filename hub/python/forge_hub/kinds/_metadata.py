"""Accounts for everything that the arguments of a built-in kind carry besides their values.

There is one rule: each item is applied to the computation, is part of the result, or is named in a warning. This module
lists the items and compares them with what is uploaded and with the result, so an item that no code handles is
reported. The rule is in `docs/reference/metadata.md`.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Mapping
from typing import Any, NamedTuple

from ..errors import warn
from . import _labels
from ._arrays import is_a, is_labelled, unused_name

#: The job label that tells other clients what the stored result lacks.
UNSENT_LABEL = "unsent-metadata"
#: Maximum length of the list of unsent metadata, which has to fit into a job label of 255 bytes.
_LISTING_BYTES_MAX = 230


class Item(NamedTuple):
    """One thing that an argument carries, such as ``Item("coordinate", "depth")``."""

    what: str
    name: str = ""

    def __str__(self) -> str:
        return f"{self.what} `{self.name}`" if self.name else self.what


def inventory(value: Any, axes: Collection[int] | None = None) -> list[Item]:
    """Return what a value carries. The index of an axis that is not among `axes` only serves to align the values."""
    items = [Item("name") if key == "name" else Item("attribute", key) for key in _description(value)]
    if is_a(value, "xarray", "DataArray"):
        dims = [dim for at, dim in enumerate(value.dims) if axes is None or at in axes]
        return [*items, *(Item("dimension", str(dim)) for dim in dims), *_coordinates(value, dims)]
    kept = [labels for at, labels in enumerate(_labels.of(value)) if axes is None or at in axes]
    if not all(map(_labels.is_default, kept)):
        items.append(Item("labels"))
    if hasattr(value, "columns") and not is_labelled(value):
        items.append(Item("column names"))  # The table belongs to another library, such as Polars.
    return items


def _coordinates(array: Any, dims: Collection[Hashable]) -> list[Item]:
    items = []
    for name, coordinate in array.coords.items():
        if name in array.xindexes and not set(coordinate.dims) <= set(dims):
            continue
        items.append(Item("coordinate", str(name)))
        items.extend(Item("attribute", f"{name}:{key}") for key in coordinate.attrs)
        if getattr(coordinate.dtype, "tz", None):
            items.append(Item("time zone of", str(name)))
    return items


def _description(value: Any) -> dict[str, Any]:
    """Return the name and the attributes of a value."""
    if not is_labelled(value):
        return {}
    has_name = not is_a(value, "pandas", "DataFrame") and value.name is not None
    description = {"name": value.name} if has_name else {}
    for key, attribute in value.attrs.items():
        description[unused_name(str(key), description)] = attribute
    return description


def _parts(value: Any) -> list[Any]:
    """Return the labelled members, rows or columns of a collection."""
    if isinstance(value, Mapping):
        value = list(value.values())
    return [part for part in value if hasattr(part, "columns") or is_labelled(part)] if _is_list(value) else []


def _is_list(value: Any) -> bool:
    return isinstance(value, (list, tuple)) and len(value) > 0 and not isinstance(value[0], (int, float))


def _listing(items: Iterable[tuple[str, Item]]) -> str:
    """Describe items, each with its argument, and abbreviate a long list."""
    phrases = list(dict.fromkeys(f"{item} of `{argument}`" for argument, item in items))
    shown: list[str] = []
    for phrase in phrases:
        if phrase.isprintable() and len(", ".join([*shown, phrase]).encode()) <= _LISTING_BYTES_MAX:
            shown.append(phrase)
    if len(shown) < len(phrases):
        shown.append(f"and {len(phrases) - len(shown)} more")
    return ", ".join(shown)


class Metadata:
    """What the arguments of one job carried when it was submitted. It holds none of their values."""

    def __init__(self) -> None:
        self._items: dict[tuple[str, Item], None] = {}
        self._sent: set[tuple[str, Item]] = set()
        #: The names and attributes of the arguments, under the keys that they have in the result's `attrs`.
        self._attrs: dict[str, Any] = {}
        #: The items that `_attrs` covers.
        self._described: set[tuple[str, Item]] = set()

    def record(self, argument: str, value: Any, axes: Collection[int] | None) -> None:
        """Record an argument. `axes` are those that the result has too, or None for all."""
        parts = _parts(value)
        items = inventory(value, axes)
        for part in parts:
            items += inventory(part, None if axes else axes)
        self._items.update(dict.fromkeys((argument, item) for item in items))

        # The hub's NetCDF output has the same prefix.
        prefix = "input" if argument == "members" else argument
        descriptions = [_description(part) for part in parts or [value]]
        for key in dict.fromkeys(key for description in descriptions for key in description):
            self._described.add((argument, Item("name") if key == "name" else Item("attribute", key)))
            found = {at: description[key] for at, description in enumerate(descriptions) if key in description}
            if len(found) == len(descriptions) and len(set(map(repr, found.values()))) == 1:
                self._attrs[f"{prefix}_{key}"] = found[0]
            else:
                self._attrs.update({f"{prefix}_{at}_{key}": attribute for at, attribute in found.items()})

    def record_labels(self, argument: str) -> None:
        """Record that the result has the labels of an argument, although it has none of its axes."""
        self._items[argument, Item("labels")] = None

    def record_sent(self, argument: str, items: Iterable[Item]) -> None:
        """Record what was uploaded with an argument. The hub copies that to its result, or warns."""
        self._sent.update((argument, item) for item in items)

    def unsent(self) -> str:
        """Describe what the hub's result will lack. The text is empty if that is nothing."""
        return _listing(entry for entry in self._items if entry not in self._sent)

    def warn_of_units(self, exempt: Collection[str]) -> None:
        """Warn that the units of all arguments but the `exempt` ones have no effect."""
        for argument, item in self._items:
            if item in (Item("attribute", "units"), Item("attribute", "unit")) and argument not in exempt:
                warn(f"the {item} of `{argument}` is not applied: its values are used without conversion")

    def apply(self, result: Any) -> None:
        """Put the names and attributes on a result that has its labels, and warn about whatever it still lacks."""
        outputs = result.values() if isinstance(result, dict) else [result]
        holders = [output for output in outputs if hasattr(output, "attrs")]
        for holder in holders:
            holder.attrs.update(self._attrs)
        present = {Item("labels")}
        if is_a(result, "xarray", "DataArray", "Dataset"):
            present.update(_coordinates(result, result.dims))
            present.update(Item("dimension", str(name)) for name in (*result.dims, *result.coords))
        lost = [
            (argument, item)
            for argument, item in self._items
            if not holders or not ((argument, item) in self._described or item in present)
        ]
        if lost:
            warn(f"this metadata of the inputs is not carried over to the result: {_listing(lost)}")
