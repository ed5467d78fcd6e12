"""The keywords of `map` and `submit` go to the function. This module catches those that were meant as options."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from ..jobs import _options

T = TypeVar("T")


def bind(function: Callable[..., T], kwargs: Mapping[str, Any]) -> Callable[..., T]:
    """Check the keywords of a map, and return a function that passes them to each call."""
    check(function, kwargs)
    return functools.partial(function, **kwargs) if kwargs else function


def check(function: Callable[..., Any], kwargs: Mapping[str, Any]) -> None:
    """Raise `TypeError` if the function would reject a keyword."""
    if not kwargs or not callable(function):
        return
    function_name = getattr(function, "__name__", type(function).__name__)
    declared, accepts_others = _parameters(function)
    undeclared = kwargs.keys() - declared
    if not accepts_others:
        _options.reject_keywords(function_name, undeclared)


def _parameters(function: Callable[..., Any]) -> tuple[set[str], bool]:
    """Return the keywords that a function declares, and whether it may accept others."""
    try:
        parameters = inspect.signature(function, follow_wrapped=False).parameters.values()
    except (TypeError, ValueError, NameError):  # Many compiled functions have no signature.
        return set(), True
    names = {each.name for each in parameters if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)}
    has_kwargs = any(each.kind is each.VAR_KEYWORD for each in parameters)
    # Python does not enforce a signature that a library has attached.
    return names, has_kwargs or hasattr(function, "__signature__")
