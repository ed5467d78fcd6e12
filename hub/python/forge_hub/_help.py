"""Completes docstrings with the fields that the hub accepts.

The texts in the folder ``help`` are generated from the hub's OpenAPI description by ``tests/test_help.py``, so `help`
and the REST reference cannot disagree.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from importlib import resources
from typing import Any, TypeVar

F = TypeVar("F", bound=Callable[..., Any])


def with_fields(method: F) -> F:
    """Append the text that is named after a method to its docstring, unless ``python -OO`` has removed that."""
    if method.__doc__:
        text = (resources.files("forge_hub") / "help" / f"{method.__name__}.txt").read_text(encoding="utf-8")
        method.__doc__ = f"{inspect.cleandoc(method.__doc__)}\n\n{text}"
    return method
