"""Writes captions, from which the hub makes the table of a job's calls without unpickling anything.

A caption is a line of JSON after the end of a pickle, where an unpickler does not look. This module travels with each
job, so a value has the same bytes on every agent. It may import only the standard library.
"""

from __future__ import annotations

import functools
import itertools
import json
import pickle
import types
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePath
from typing import Any

__tracebackhide__ = True

BYTES_MAX = 4096
ARGUMENTS_MAX = 32
ARGUMENT_CHARACTERS_MAX = 100
#: Python may refuse to format an integer that is much longer.
INTEGER_BITS_MAX = 256
#: This protocol has no frames, which leaves room for a caption among the values that are stored inline.
NUMBER_PROTOCOL = 3

_NOT_SCALAR = object()
_TOO_LONG = b'\n{"fields_omitted":"the dictionary exceeds 4 KiB"}'
_FALLBACK_NAMES = tuple(f"arg{position}" for position in range(ARGUMENTS_MAX))
_encode = json.JSONEncoder(separators=(",", ":")).encode


def parameter_names(function: Any) -> tuple[str, ...]:
    """Return the unbound positional parameters, padded with names like `arg2`. `inspect.signature` is too slow."""
    bound_count = 0
    if type(function) is functools.partial:
        bound_count = len(function.args)
        function = function.func
    if type(function) is types.MethodType:
        bound_count += 1
        function = function.__func__
    if type(function) is types.FunctionType:
        function = getattr(function, "__wrapped__", function)
    if type(function) is not types.FunctionType:
        return _FALLBACK_NAMES
    names = function.__code__.co_varnames[bound_count : function.__code__.co_argcount]
    return names + _FALLBACK_NAMES[len(names) :]


def of_arguments(names: Sequence[str], args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Return the caption of a call. The entries of a small dictionary count as arguments."""
    arguments = dict(zip(names, args, strict=False), **kwargs)
    for value in list(arguments.values()):
        if type(value) is dict and len(value) <= ARGUMENTS_MAX:
            arguments |= {key: entry for key, entry in value.items() if type(key) is str and key not in arguments}
    shown = {}
    for name, value in arguments.items():
        scalar = value if issubclass(type(value), PurePath) else _as_scalar(value)
        if scalar is not _NOT_SCALAR and len(text := str(scalar)) <= ARGUMENT_CHARACTERS_MAX:
            # The table already has a column `item`, for the call's number.
            shown["item_" if name == "item" else name] = text
    return _json_line(shown)


def of_scalar_calls(names: Sequence[str], calls: Sequence[tuple[Any, ...]]) -> Iterable[bytes]:
    """Return the captions of some calls of a map. Numbers need no escaping, so one template serves all their calls."""
    values = list(itertools.chain.from_iterable(calls))
    are_numbers = {int, float}.issuperset(map(type, values)) and max(map(abs, values)) < 1 << INTEGER_BITS_MAX
    template = of_arguments(names, ["%r"] * len(calls[0]), {})
    if are_numbers and template.count(b"%") == len(calls[0]):
        return [template % args for args in calls]
    return [of_arguments(names, args, {}) for args in calls]


def dump(job: Any, value: Any) -> list[Any]:
    """Return the parts of a value's pickle, followed by a caption if it is a number or a flat dictionary.

    This function is installed as `job.dump` on a worker, so the original method is `type(job).dump`.
    """
    scalar = _as_scalar(value)
    caption = b""
    if type(scalar) in (int, float):
        caption = b"\n%r" % scalar
        if scalar is value:
            # A built-in number, unlike a NumPy scalar, needs no special pickler.
            return [pickle.dumps(value, NUMBER_PROTOCOL) + caption]
    elif issubclass(type(value), dict) and len(value) <= BYTES_MAX:
        fields = {name: _as_scalar(field) for name, field in dict.items(value)}
        if all(type(name) is str and field is not _NOT_SCALAR for name, field in fields.items()):
            caption = _json_line(fields) or (_TOO_LONG if fields else b"")
    return [*type(job).dump(job, value), caption]


def _as_scalar(value: Any) -> Any:
    """Return a small scalar as a built-in type, and `_NOT_SCALAR` for anything else."""
    if type(value).__module__ == "numpy" and getattr(value, "shape", None) == () and hasattr(value, "item"):
        value = value.item()
    if type(value) is int:
        return value if value.bit_length() <= INTEGER_BITS_MAX else _NOT_SCALAR
    if type(value) is str:
        return value if len(value) <= BYTES_MAX else _NOT_SCALAR
    return value if value is None or type(value) in (bool, float) else _NOT_SCALAR


def _json_line(cells: Mapping[str, Any]) -> bytes:
    text = _encode(cells)
    return b"\n" + text.encode() if cells and len(text) <= BYTES_MAX else b""
