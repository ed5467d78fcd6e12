"""Says which code is the user's own, and which names a piece of code uses."""

from __future__ import annotations

import builtins
import dis
import enum
import functools
import re
import sys
import types
from dataclasses import dataclass, field
from typing import Any

import cloudpickle

from ...project._roots import is_local
from .._replica import MEMBER_SUFFIX

SCRIPT = "__main__"
CachedFunction = type(functools.cache(abs))
METHOD_TYPES = (types.FunctionType, classmethod, staticmethod, property)

_GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
_SLOT_TYPES = ("member_descriptor", "getset_descriptor", "_tuplegetter", "_abc_data")
_MODULE_BOOKKEEPING = re.compile(
    r"__(name|doc|package|loader|spec|file|cached|path|builtins?|warningregistry|(conditional_)?annotat\w+)__"
)
_CLASS_BOOKKEEPING = re.compile(r"__(module|qualname|doc|slots|firstlineno|annotat\w+)__")


@functools.lru_cache(maxsize=4096)
def is_own_file(module: str, path: str) -> bool:
    """Return whether a module with this source file or folder is the user's own."""
    package = module.partition(".")[0]
    return package not in ("forge_hub", "cloudpickle", "forge_remote", "forge_replica") and is_local(path)


def is_own(name: object) -> bool:
    """Return whether this is the name of the script or of an imported local module."""
    if name == SCRIPT:
        return True
    if not isinstance(name, str) or not issubclass(type(sys.modules.get(name)), types.ModuleType):
        return False
    # An ordinary access would make a lazy module load itself.
    variables = object.__getattribute__(sys.modules[name], "__dict__")
    path = variables.get("__file__")
    if path is None and type(variables.get("__path__")).__name__ == "_NamespacePath":
        return any(is_own_file(name, folder) for folder in variables["__path__"])
    if not (isinstance(path, str) and path.endswith(".py") and is_own_file(name, path)):
        return False
    return not any(f"{name}.".startswith(f"{each}.") for each in cloudpickle.list_registry_pickle_by_value())


def home_of(function: types.FunctionType) -> str | None:
    """Return the name of the user's module whose variables are this function's globals."""
    name: str = function.__globals__.get("__name__", "")
    return name if is_own(name) and vars(sys.modules[name]) is function.__globals__ else None


def is_global(obj: Any) -> bool:
    """Return whether this is a function or a class that its module has under its name."""
    kinds = (type, types.FunctionType, types.BuiltinFunctionType, CachedFunction)
    if not (issubclass(type(obj), kinds)):
        return False
    found: Any = sys.modules.get(obj.__module__)
    for name in getattr(obj, "__qualname__", "").split("."):
        found = getattr(found, name, None)
    return getattr(found, "__func__", found) is obj


def name_in_script(obj: Any) -> str | None:
    """Return the first of the script's globals that holds an object."""
    return next((name for name, value in list(vars(sys.modules[SCRIPT]).items()) if value is obj), None)


def is_tracked_class(kind: type) -> bool:
    """Return whether a class's attributes are variables. A class that a module's function makes is a mere value."""
    return kind.__module__ == SCRIPT or (is_own(kind.__module__) and "<locals>" not in kind.__qualname__)


def is_single_dispatch(function: types.FunctionType) -> bool:
    return function.__globals__ is vars(functools) and "registry" in vars(function)


def variable_names(owner: Any) -> list[str]:
    """Return the variables of a module or a class, without the bookkeeping of Python and of class builders."""
    is_enum = isinstance(owner, enum.EnumMeta)
    names = []
    for name, value in list(vars(owner).items()):
        if is_enum and (name in owner.__members__ or (name[0] == name[-1] == "_" and name[:2] != "__")):
            continue
        if name.startswith("__") and name.endswith("__"):
            if isinstance(owner, types.ModuleType):
                is_data = not _MODULE_BOOKKEEPING.fullmatch(name)
            else:
                is_data = type(value) in (*METHOD_TYPES, str, int, float, list) and not _CLASS_BOOKKEEPING.fullmatch(
                    name
                )
            if is_data:
                names.append(name)
        elif type(value).__name__ not in _SLOT_TYPES:
            names.append(name)
    if is_enum:
        members = (name for name, member in owner.__members__.items() if member._name_ == name)
        # A dot separates the parts of a variable's path.
        names += [name + MEMBER_SUFFIX for name in members if "." not in name]
    return names


@functools.lru_cache(maxsize=8192)
def globals_in(code: types.CodeType) -> tuple[set[str], set[str]]:
    """Return the globals that a function and those nested in it read, and those that they assign."""
    read = set()
    assigned = set()
    for step in dis.get_instructions(code):
        if step.opname in _GLOBAL_LOADS:
            read.add(step.argval)
        elif step.opname in ("STORE_GLOBAL", "DELETE_GLOBAL"):
            assigned.add(step.argval)
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            inner_read, inner_assigned = globals_in(constant)
            read |= inner_read
            assigned |= inner_assigned
    return read - {"__builtins__", "__name__"}, assigned


def needs_its_module(function: types.FunctionType) -> bool:
    """Return whether a function names any global other than a module, or a library's function or class."""
    read, assigned = globals_in(function.__code__)
    for name in read:
        value = function.__globals__.get(name, getattr(builtins, name, None))
        if not isinstance(value, types.ModuleType) and (not is_global(value) or is_own(value.__module__)):
            return True
    return bool(assigned)


@dataclass
class Uses:
    """The user's classes and the script's globals that a pickle needs. Dictionaries serve as ordered sets."""

    classes: dict[type, None] = field(default_factory=dict)
    globals: dict[str, None] = field(default_factory=dict)
    #: The globals that the pickled code assigns.
    assigned: set[str] = field(default_factory=set)

    def update(self, other: Uses) -> None:
        self.classes |= other.classes
        self.globals |= other.globals
        self.assigned |= other.assigned
