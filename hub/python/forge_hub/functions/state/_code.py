"""Says which code is the user's own, and which names a piece of code uses."""

from __future__ import annotations

import dis
import enum
import functools
import re
import sys
import types
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import cloudpickle

from ...project._imports import imported_by
from ...project._roots import is_local
from .._replica import MEMBER_SUFFIX

SCRIPT = "__main__"
CachedFunction = type(functools.cache(abs))
METHOD_TYPES = (types.FunctionType, classmethod, staticmethod, property)

_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD")
_GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
_FILLERS = ("EXTENDED_ARG", "PRECALL", "PUSH_NULL")
_SLOT_TYPES = ("member_descriptor", "getset_descriptor", "_tuplegetter", "_abc_data")
_MODULE_BOOKKEEPING = re.compile(
    r"__(name|doc|package|loader|spec|file|cached|path|builtins?|warningregistry|(conditional_)?annotat\w+)__"
)
_CLASS_BOOKKEEPING = re.compile(
    r"__(module|qualname|doc|hash|slots|slotnames|firstlineno|static_attributes|match_args|orig_bases|parameters"
    r"|type_params|total|class_vars|private_attributes|fields|abstractmethods"
    r"|\w*(annotat|attrs|dataclass|proto|pydantic)\w*)__"
)
#: Matches a model formula, such as ``y ~ np.log(x)``, but not a path or ``takes ~5 s``.
_FORMULA = re.compile(r"[\w)]~ ?[\w(]|(^| )~ ")
_C_METHOD_TYPES = (types.BuiltinFunctionType, types.MethodDescriptorType, types.WrapperDescriptorType)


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
        return any(is_own_file(name, folder) for folder in variables["__path__"]._path)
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
    if not (issubclass(type(obj), kinds) or is_jitted(obj)):
        return False
    found: Any = sys.modules.get(obj.__module__)
    for name in getattr(obj, "__qualname__", "").split("."):
        found = getattr(found, name, None)
    return getattr(found, "__func__", found) is obj


def is_tracked_class(kind: type) -> bool:
    """Return whether a class's attributes are variables. A class that a module's function makes is a mere value."""
    return kind.__module__ == SCRIPT or (is_own(kind.__module__) and "<locals>" not in kind.__qualname__)


def is_single_dispatch(function: types.FunctionType) -> bool:
    return function.__globals__ is vars(functools) and "registry" in vars(function)


def is_jitted(obj: Any) -> bool:
    """Return whether this is a function that numba compiles."""
    return type(obj).__name__ == "CPUDispatcher" and hasattr(obj, "_reduce_states")


class ClearCounter:
    """Replaces the `cache_clear` of a cached function, which otherwise leaves no trace if only workers call it."""

    def __init__(self, function: Any) -> None:
        self._function = function
        self.count = 0

    def __call__(self) -> None:
        self.count += 1
        type(self._function).cache_clear(self._function)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self._function, "cache_clear")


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
                is_data = not (_CLASS_BOOKKEEPING.fullmatch(name) or _is_generated(value, owner))
            if is_data or (type(value) in METHOD_TYPES and not name.startswith("__annotate")):
                names.append(name)
        elif type(value).__name__ not in _SLOT_TYPES:
            names.append(name)
    if is_enum:
        members = (name for name, member in owner.__members__.items() if member._name_ == name)
        # A dot separates the parts of a variable's path.
        names += [name + MEMBER_SUFFIX for name in members if "." not in name]
    return names


def _is_generated(value: Any, owner: type) -> bool:
    """Return whether an attribute such as `__table__` is the work of Python, or of a library that builds the class."""
    kind = type(value)
    if kind in _C_METHOD_TYPES or kind.__name__ in _SLOT_TYPES:
        return True
    package = str(kind.__module__).partition(".")[0]
    if package in sys.stdlib_module_names or is_own(kind.__module__):
        return False
    metaclass: type = type(owner)
    return any(str(each.__module__).partition(".")[0] == package for each in (*owner.__mro__, *metaclass.__mro__))


@dataclass
class Names:
    """The names that a function uses, including in the functions nested in it."""

    globals: set[str] = field(default_factory=set)
    assigned: set[str] = field(default_factory=set)
    #: The globals that one function tests and then assigns, as in ``if not ready: ready = True``.
    guards: set[str] = field(default_factory=set)
    attributes: set[str] = field(default_factory=set)
    #: The names whose values are passed on whole, as in ``getattr(config, name)``.
    escaping: set[str] = field(default_factory=set)
    #: The modules that may be imported. A relative name starts with dots.
    imports: set[str] = field(default_factory=set)
    #: The variables that import statements bind, each with the name that it was imported by.
    aliases: dict[str, str] = field(default_factory=dict)
    has_computed_globals: bool = False
    has_computed_imports: bool = False


def nested(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield some code, and all code that is defined in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from nested(constant)


@functools.lru_cache(maxsize=8192)
def names_in(code: types.CodeType) -> Names:
    names = Names()
    for each in nested(code):
        _scan(each, names)
    return names


def _scan(code: types.CodeType, names: Names) -> None:
    steps = [step for step in dis.get_instructions(code) if step.opname not in _FILLERS]
    strings = {constant for constant in code.co_consts if isinstance(constant, str)}
    loaded = set()
    tested = set()
    for at, step in enumerate(steps[:-1]):
        name = step.argval
        if step.opname in _GLOBAL_LOADS:
            loaded.add(name)
            if any("JUMP" in each.opname for each in steps[at + 1 : at + 4]):
                tested.add(name)
            if name in ("globals", "eval", "exec"):
                names.globals.update(filter(str.isidentifier, strings))
                names.has_computed_globals |= name != "globals" or not _has_constant_key(steps[at + 2 : at + 5])
        elif step.opname in ("STORE_GLOBAL", "DELETE_GLOBAL"):
            names.assigned.add(name)
            names.guards |= tested & {name}
        elif step.opname in (*_ATTRIBUTE_LOADS, "STORE_ATTR", "DELETE_ATTR", "IMPORT_FROM"):
            names.attributes.add(name)
        following = steps[at + 1]
        if step.opname in ("IMPORT_NAME", "IMPORT_FROM") and following.opname.startswith("STORE"):
            names.aliases[_operands(following)[0]] = name.partition(".")[0]
        pushed = _pushed(step, names.aliases)
        if following.opname in (*_ATTRIBUTE_LOADS, "STORE_ATTR") and following.argval != "__dict__":
            pushed = pushed[:-1]
        names.escaping.update(filter(None, pushed))
    if {"query", "eval"}.intersection(code.co_names):
        # pandas looks up `@name` among its caller's variables.
        mentioned = {name for text in strings for name in re.findall(r"@(\w+)", text)}
        names.globals |= mentioned.difference(code.co_varnames)
    # Unlike `strings`, this excludes the docstring.
    literals = (step.argval for step in steps if step.opname == "LOAD_CONST" and isinstance(step.argval, str))
    for formula in filter(_FORMULA.search, literals):
        # patsy and formulaic look up the terms of a formula among their caller's variables.
        names.globals |= set(re.findall(r"(?<![.\w])[^\W\d]\w*", formula)).difference(code.co_varnames)
    names.imports |= imported_by(code)
    names.globals |= loaded | names.assigned
    if {"import_module", "__import__", "modules"}.intersection(code.co_names):
        names.imports |= strings
        names.has_computed_imports = True
        names.has_computed_globals |= "__name__" in loaded


def _operands(step: dis.Instruction) -> tuple[str, ...]:
    """Return the variables of an instruction. From Python 3.13 on, it can have two."""
    return step.argval if isinstance(step.argval, tuple) else (step.argval,)


def _pushed(step: dis.Instruction, aliases: dict[str, str]) -> list[str | None]:
    """Return the names of what an instruction loads, with None for a local variable that no import binds."""
    if step.opname in (*_GLOBAL_LOADS, *_ATTRIBUTE_LOADS):
        return [step.argval]
    count = step.opname.count("LOAD_FAST") + step.opname.count("LOAD_DEREF")
    return [aliases.get(name) for name in _operands(step)[-count:]] if count else []


def _has_constant_key(steps: list[dis.Instruction]) -> bool:
    """Return whether the steps after ``globals()`` only test for a name, or use one that is spelled out."""
    if steps and steps[0].opname == "CONTAINS_OP":
        return True
    if len(steps) < 3:
        return False
    if steps[0].argval == "get":
        return steps[1].opname == "LOAD_CONST" and steps[2].opname.startswith(("CALL", "LOAD_CONST"))
    return steps[0].opname == "LOAD_CONST" and (steps[1].opname.endswith("SUBSCR") or steps[1].argrepr == "[]")


@dataclass
class Uses:
    """The user's code that a value refers to. Dictionaries serve as ordered sets."""

    #: The code of functions, each with the module that has its globals, or None if it has a copy of them.
    functions: dict[tuple[str | None, types.CodeType], None] = field(default_factory=dict)
    classes: dict[type, None] = field(default_factory=dict)
    modules: dict[str, None] = field(default_factory=dict)
    #: The module and the name of each variable that is referred to by name.
    variables: dict[tuple[str, str], None] = field(default_factory=dict)
    #: Whether the value refers to a function that loads code by name, such as `pickle.load`.
    has_loader: bool = False

    def update(self, other: Uses) -> None:
        self.functions |= other.functions
        self.classes |= other.classes
        self.modules |= other.modules
        self.variables |= other.variables
        self.has_loader |= other.has_loader

    def key(self) -> tuple[Any, ...]:
        key = (*self.functions, *self.classes, *self.modules, *self.variables)
        return (*key, True) if self.has_loader else key
