"""Says which code is the user's, and which names that code uses.

The user's code is the *script* (`__main__`, which may be a notebook) and the *local* modules: those that are neither
installed nor part of the standard library. A *variable* is a global of a module, or an attribute of a class.
"""

from __future__ import annotations

import builtins
import dis
import enum
import functools
import os
import re
import sys
import types
import weakref
from dataclasses import dataclass, field
from typing import Any

from .._replica import MEMBER_SUFFIX
from ._user_code import SCRIPT, is_user_module

CachedFunction = type(functools.cache(abs))
METHOD_TYPES = (types.FunctionType, classmethod, staticmethod, property)
#: Code that mentions one of these can reach any module.
DYNAMIC_IMPORTS = ("import_module", "__import__", "resolve_name")

#: A random token for each code object that has been sent, by its ID. Equal code objects can have different ones.
_tokens: dict[int, str] = {}

_GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
_SLOT_TYPES = ("member_descriptor", "getset_descriptor", "_tuplegetter", "_abc_data")
_MODULE_BOOKKEEPING = re.compile(
    r"__(name|doc|package|loader|spec|file|cached|path|builtins?|warningregistry|(conditional_)?annotat\w+)__"
)
_STATELESS_TYPES = (types.ModuleType, type(None), int, float, str, bytes)
_ENUM_BOOKKEEPING = re.compile(r"_[^_].*_")
_CLASS_BOOKKEEPING = re.compile(r"__(module|qualname|doc|slots|firstlineno|annotat\w+)__")


def user_module_of(function: types.FunctionType) -> str | None:
    """Return the name of the user's module whose variables are this function's globals."""
    name: str = function.__globals__.get("__name__", "")
    return name if is_user_module(name) and vars(sys.modules[name]) is function.__globals__ else None


def has_global_name(obj: Any) -> bool:
    """Return whether `obj` is a function or a class that can be looked up by its module and qualified name."""
    kinds = (type, types.FunctionType, types.BuiltinFunctionType, CachedFunction)
    if not issubclass(type(obj), kinds):
        return False
    found: Any = sys.modules.get(obj.__module__)
    for name in getattr(obj, "__qualname__", "").split("."):
        found = getattr(found, name, None)
    return getattr(found, "__func__", found) is obj


def is_library_code(obj: Any) -> bool:
    """Return whether `obj` is a function or a class that can be imported from a module that is not the user's."""
    return has_global_name(obj) and not is_user_module(obj.__module__)


def name_in_script(obj: Any) -> str | None:
    """Return the first of the script's globals that holds an object."""
    return next((name for name, value in list(vars(sys.modules[SCRIPT]).items()) if value is obj), None)


def is_tracked_class(kind: type) -> bool:
    """Return whether a class's attributes are sent as variables. That excludes classes made in a module's function."""
    return kind.__module__ == SCRIPT or (is_user_module(kind.__module__) and "<locals>" not in kind.__qualname__)


def is_single_dispatch(function: types.FunctionType) -> bool:
    return function.__globals__ is vars(functools) and "registry" in vars(function)


def variable_names(owner: Any) -> list[str]:
    """Return the variables of a module or a class, without the bookkeeping of Python and of class builders."""
    names = [name for name, value in list(vars(owner).items()) if _is_variable(owner, name, value)]
    if isinstance(owner, enum.EnumMeta):
        members: dict[str, Any] = dict(owner.__members__)
        names = [name for name in names if name not in members and not _ENUM_BOOKKEEPING.fullmatch(name)]
        # Each member's `__dict__` counts as a variable. Skip aliases, and names that would be read as dotted paths.
        names += [name + MEMBER_SUFFIX for name, member in members.items() if member._name_ == name and "." not in name]
    return names


def _is_variable(owner: Any, name: str, value: Any) -> bool:
    if not (name.startswith("__") and name.endswith("__")):
        return type(value).__name__ not in _SLOT_TYPES
    if isinstance(owner, types.ModuleType):
        return not _MODULE_BOOKKEEPING.fullmatch(name)
    return type(value) in (*METHOD_TYPES, str, int, float, list) and not _CLASS_BOOKKEEPING.fullmatch(name)


def definition_of(function: types.FunctionType) -> tuple[str, str] | None:
    """Return the name of a function of the script, and a random token that identifies this definition of it.

    Running a notebook cell again gives its functions new tokens, from which a worker learns that they were redefined.
    All lambdas share one name, so each new lambda looks like a redefinition. The result is therefore None for a lambda,
    unless it reads a global that can hold state.
    """
    code = function.__code__
    if code.co_name == "<lambda>":
        names_read, _names_assigned = globals_in(code)
        values = map(function.__globals__.get, names_read)
        if all(callable(value) or isinstance(value, _STATELESS_TYPES) for value in values):
            return None
    if id(code) not in _tokens:
        _tokens[id(code)] = os.urandom(8).hex()
        # Drop the token when the code is freed, because its ID can then be reused.
        weakref.finalize(code, _tokens.pop, id(code), None).atexit = False
    return function.__qualname__, _tokens[id(code)]


@functools.lru_cache(maxsize=8192)
def imports_dynamically(code: types.CodeType) -> bool:
    """Return whether a function, or one nested in it, imports a module by a name that it computes."""
    nested = (constant for constant in code.co_consts if isinstance(constant, types.CodeType))
    return any(name in code.co_names for name in DYNAMIC_IMPORTS) or any(map(imports_dynamically, nested))


@functools.lru_cache(maxsize=8192)
def globals_in(code: types.CodeType) -> tuple[set[str], set[str]]:
    """Return the globals that are read, and the globals that are assigned, in a function and its nested functions."""
    read = set()
    assigned = set()
    for instruction in dis.get_instructions(code):
        if instruction.opname in _GLOBAL_LOADS:
            read.add(instruction.argval)
        elif instruction.opname in ("STORE_GLOBAL", "DELETE_GLOBAL"):
            assigned.add(instruction.argval)
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            inner_read, inner_assigned = globals_in(constant)
            read |= inner_read
            assigned |= inner_assigned
    return read - {"__builtins__", "__name__"}, assigned


def needs_its_module(function: types.FunctionType) -> bool:
    """Return whether a function assigns a global, or reads one that is neither a module nor library code."""
    read, assigned = globals_in(function.__code__)
    for name in read:
        value = function.__globals__.get(name, getattr(builtins, name, None))
        if not isinstance(value, types.ModuleType) and not is_library_code(value):
            return True
    return bool(assigned)


@dataclass
class Uses:
    """The user's classes and the script's globals that a pickle needs. Dictionaries serve as ordered sets."""

    classes: dict[type, None] = field(default_factory=dict)
    globals: dict[str, None] = field(default_factory=dict)
    #: The globals that the pickled code assigns.
    assigned: set[str] = field(default_factory=set)
    #: See `definition_of`.
    definitions: dict[tuple[str, str], None] = field(default_factory=dict)
    imports_dynamically: bool = False

    def update(self, other: Uses) -> None:
        self.classes |= other.classes
        self.globals |= other.globals
        self.assigned |= other.assigned
        self.definitions |= other.definitions
        self.imports_dynamically |= other.imports_dynamically
