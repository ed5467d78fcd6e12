"""Recognises random number generators, whose copies would all draw the same numbers."""

from __future__ import annotations

import contextlib
import random
import sys
import types
from typing import Any

from ..errors import warn
from .state import _code

#: The variable that holds a module's global generator, by the module of the generator's class.
_GLOBAL = {"random": "_inst", "numpy.random.mtrand": "_rand"}


def global_name(obj: Any) -> str | None:
    """Return the importable name of a global generator, which `random.choice` or a SciPy distribution holds."""
    module = str(type(obj).__module__)
    if module in _GLOBAL and obj is getattr(sys.modules[module], _GLOBAL[module], None):
        return f"{module}:{_GLOBAL[module]}"
    return None


def warn_of_copies(function: types.FunctionType) -> None:
    """Warn if a function gets a generator from outside, other than as an argument."""
    names = _code.names_in(function.__code__)
    variables = {name: function.__globals__.get(name) for name in names.globals - names.assigned}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):
            variables[name] = cell.cell_contents
    numpy_random = sys.modules.get("numpy.random")
    kinds = [random.Random, getattr(numpy_random, "Generator", None), getattr(numpy_random, "RandomState", None)]
    for name, value in variables.items():
        if type(value) in kinds and not global_name(value):
            problem = f"the random generator `{name}` is copied, so different calls can draw the same numbers"
            warn(f"{problem}; pass each call its own seed, and create the generator in the call")
