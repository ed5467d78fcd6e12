"""Recognises random number generators, whose copies would all draw the same numbers."""

from __future__ import annotations

import collections
import sys
from typing import Any

from ..errors import warn
from ._replica import SEED_EACH_CALL, is_generator
from .state import _code
from .state._fingerprint import Fingerprint

#: Maximum number of generators that are remembered, to notice a second call with the same one.
REMEMBERED_MAX = 256
#: The generators that the most recent calls got a copy of.
_sent: collections.deque[Any] = collections.deque(maxlen=REMEMBERED_MAX)

#: The variable that holds a module's global generator, by the module of the generator's class.
_GLOBAL = {"random": "_inst", "numpy.random.mtrand": "_rand"}


def global_name(obj: Any) -> str | None:
    """Return the importable name of a global generator, which `random.choice` or a SciPy distribution holds."""
    module = str(type(obj).__module__)
    if module in _GLOBAL and obj is getattr(sys.modules[module], _GLOBAL[module], None):
        return f"{module}:{_GLOBAL[module]}"
    return None


def warn_of_copies(values: list[Any], what: str, is_for_one_call: bool) -> None:
    """Warn if several calls get a copy of a generator that these values hold.

    The objects of libraries are not searched, because many fitted models keep a generator that they no longer use.
    """
    for generator in filter(is_generator, Fingerprint(values).shareable):
        if global_name(generator):
            continue
        if is_for_one_call and generator not in _sent:
            _sent.append(generator)
            continue
        names = (f"`{name}`" for name, value in list(vars(sys.modules[_code.SCRIPT]).items()) if value is generator)
        which = next(names, "in the function or its arguments" if is_for_one_call else f"in {what}")
        warn(f"the random generator {which} is copied, so {SEED_EACH_CALL}")
