"""Recognizes the ways in which code reaches other code without naming it."""

from __future__ import annotations

import contextlib
import re
import types
from collections.abc import Mapping
from typing import Any

from . import _code

#: The functions that load whichever code their data names, by package.
_LOADERS = {
    **dict.fromkeys(("pickle", "_pickle", "cloudpickle", "dill", "joblib", "torch"), ("load", "loads", "Unpickler")),
    "builtins": ("__import__",),
    "hydra": ("instantiate", "call", "get_class", "get_method", "get_object"),
    "importlib": ("import_module", "entry_points"),
    "pandas": ("read_pickle",),
    "pkgutil": ("resolve_name",),
    "pydoc": ("locate",),
    "runpy": ("run_module", "run_path"),
    "shelve": ("open",),
    "sys": ("modules",),
    "yaml": ("load", "unsafe_load"),
}


def is_loader(obj: Any) -> bool:
    """Return whether this function loads code by name."""
    if type(obj) not in (types.FunctionType, types.BuiltinFunctionType):
        return False
    return obj.__name__ in _LOADERS.get(str(obj.__module__).partition(".")[0], ())


def calls_loader(names: _code.Names, variables: Mapping[str, Any]) -> bool:
    """Return whether code with these globals may load other code by name."""
    values = [variables.get(name) for name in names.globals]
    if "__import__" in names.globals or any(map(is_loader, values)):
        return True
    held = (each.__name__ for each in values if type(each) is types.ModuleType)
    packages = {name.partition(".")[0] for name in (*held, *names.globals, *names.imports)}
    return any(not names.attributes.isdisjoint(_LOADERS[package]) for package in packages & _LOADERS.keys())


def annotated_types(obj: Any, variables: Mapping[str, Any]) -> list[str]:
    """Return the globals that `typing.get_type_hints` may look up for a class or a function."""
    words = set()
    # From Python 3.14 on, reading annotations evaluates them.
    with contextlib.suppress(Exception):
        for hint in obj.__annotations__.values():
            if type(hint) is not type:
                words.update(re.findall(r"(?<![.\w])\w+", str(hint)))
    return sorted(word for word in words if _is_for_annotations(variables.get(word)))


def _is_for_annotations(obj: Any) -> bool:
    kinds = (type, types.ModuleType, types.GenericAlias, types.UnionType)
    return issubclass(type(obj), kinds) or type(obj).__module__ in ("typing", "typing_extensions")


def subclasses(kind: type) -> list[type]:
    """Return the user's direct subclasses of a class."""
    return list(filter(_code.is_tracked_class, type.__subclasses__(kind)))
