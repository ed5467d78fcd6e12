"""Recognises random number generators, whose copies would all draw the same numbers."""

from __future__ import annotations

import collections
import functools
import gc
import sys
import types
from typing import Any

from ..errors import warn
from .state import _code, _user_code

#: Maximum number of generators that are remembered, to notice a second call with the same one.
REMEMBERED_MAX = 256
#: The generators that the most recent calls got a copy of.
_sent: collections.deque[Any] = collections.deque(maxlen=REMEMBERED_MAX)

#: The types of objects, other than the user's own, that are searched for a generator.
_HOLDERS = (list, tuple, dict, types.CellType, functools.partial)

#: The modules whose functions are methods of a global generator, by the package of the generator's class.
_GLOBAL = {"random": "random", "numpy": "numpy.random"}
_GENERATOR_TYPES = {
    ("random", "Random"),
    ("numpy.random._generator", "Generator"),
    ("numpy.random.mtrand", "RandomState"),
}
SEED_EACH_CALL = "different calls can draw the same numbers; pass each call its own seed or generator"


def is_generator(obj: Any) -> bool:
    """Return whether this is a random number generator."""
    return (str(type(obj).__module__), type(obj).__name__) in _GENERATOR_TYPES


def global_name(obj: Any) -> str | None:
    """Return the importable name of a global generator, which `random.choice` or a SciPy distribution holds."""
    module = _GLOBAL.get(str(type(obj).__module__).partition(".")[0], "")
    method = getattr(sys.modules.get(module), "shuffle", None)
    if method and obj is getattr(method, "__self__", None):
        return f"{module}:shuffle.__self__"
    return None


def _held_by(values: list[Any]) -> list[Any]:
    """Return `values` and all that they hold, searching containers, closures, defaults and the user's objects."""
    found: dict[int, Any] = {}
    pending = list(values)
    while pending:
        value = pending.pop()
        if id(value) in found:
            continue
        found[id(value)] = value
        kind = type(value)
        if kind is types.FunctionType:
            pending += [value.__closure__, value.__defaults__, value.__kwdefaults__]
        elif kind in _HOLDERS or _user_code.is_user_module(kind.__module__):
            pending += gc.get_referents(value)
    return list(found.values())


def warn_of_copies(values: list[Any], what: str, is_for_one_call: bool) -> None:
    """Warn if several calls get a copy of a generator that these values hold.

    `what` describes the pickle that contains the values, and `is_for_one_call` is false if several calls load it.
    The objects of libraries are not searched, because many fitted models keep a generator that they no longer use.
    """
    for generator in filter(is_generator, _held_by(values)):
        if global_name(generator):
            continue  # A library's global generator is pickled by name, and not copied.
        if is_for_one_call and generator not in _sent:
            # One copy is harmless, so wait for a second call with the same generator.
            _sent.append(generator)
            continue
        if name := _code.name_in_script(generator):
            which = f"`{name}`"
        else:
            which = "in the function or its arguments" if is_for_one_call else f"in {what}"
        warn(f"the random generator {which} is copied, so {SEED_EACH_CALL}")
