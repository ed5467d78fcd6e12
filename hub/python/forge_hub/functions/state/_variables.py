"""Pickles variables. The hash of a pickle is its version.

Each variable has its own pickle, so that a change to one does not upload the others again. Variables that share a
mutable object are pickled together, as a `Group`, so that they share it on the worker too.
"""

from __future__ import annotations

import enum
import functools
import hmac
import logging
import os
import types
import weakref
from collections.abc import Mapping
from typing import Any, NamedTuple

from cloudpickle.cloudpickle import _dynamic_class_reduce

from ...files._inputs import Inputs
from ...files._spool import Spool
from ...project._roots import in_main_project, main_prefixes
from .. import _replica
from .._pickling import Packed, Pickler
from .._replica import Key, OwnerKey
from . import _code, _imports, _user_code

_SINGLETONS = (type, types.ModuleType, types.FunctionType, enum.Enum, logging.Logger)
_HASH_KEY = os.urandom(32)
_being_defined: set[type] = set()
#: The pickle of each version, so that queued calls hold only one copy.
_pickles: weakref.WeakValueDictionary[str, Packed] = weakref.WeakValueDictionary()


class Value(NamedTuple):
    """The pickle of a list of variables' objects, or of the definition of a class."""

    version: str
    packed: Packed
    uses: _code.Uses
    imported: set[str]


class Group(NamedTuple):
    """Some variables that are pickled together."""

    keys: tuple[Key, ...]
    value: Value
    #: The mutable objects in the pickle by ID, each with its position in the pickle's memo.
    mutable: dict[int, tuple[int, Any]]

    def overlaps(self, other: Group) -> bool:
        """Return whether two groups share a mutable object."""
        return not self.mutable.keys().isdisjoint(other.mutable.keys())


#: Where a worker finds an object: in a variable of its own imports, or at a position in the memo of another version.
Origin = Key | tuple[str, int]


def private_hash(text: str) -> str:
    """Return a hash against which nobody else can check a guess."""
    return hmac.digest(_HASH_KEY, text.encode(), "sha256").hex()[:32]


def pack(variables: dict[Key, Any], what: str, origins: Mapping[int, Origin], inputs: Inputs) -> Group:
    """Pickle some variables together. `what` describes them in an error message.

    `origins` says, by object ID, where a worker already has an object. The pickle refers to it instead of copying it.
    """
    objects = list(variables.values())
    # Only the slow pickler can write references, to `origins` and to paths in the project. Few values need any, so try
    # the fast pickler first. Its memo lists the objects that it has met.
    pickler = _ValuePickler(inputs, origins)
    packed = pickler.pack(objects, what)
    memo = pickler.memo.copy()
    project_roots = tuple(prefix.removesuffix(os.sep) for prefix in main_prefixes())
    has_project_path = any(type(obj) is str and obj.startswith(project_roots) for _, obj in memo.values())
    if has_project_path or not origins.keys().isdisjoint(memo.keys()):
        pickler = _ReferencingPickler(inputs, origins)
        packed = pickler.pack(objects, what)
        memo = pickler.memo.copy()
    mutable = {id(obj): (position, obj) for position, obj in memo.values() if _is_mutable(obj)}
    version = private_hash(f"{list(variables)} {packed.digest}")
    packed = _pickles.setdefault(version, packed)  # Reuse an equal pickle that is already in memory.
    value = Value(version, packed, pickler.uses, pickler.imported)
    return Group(tuple(variables), value, mutable)


def _is_mutable(obj: Any) -> bool:
    """Return whether a program could tell an object from its copy, by changing it or by its identity."""
    kind: Any = type(obj)
    if kind is object:
        # A sentinel that is a global of the script is pickled by name, and so keeps its identity anyway.
        return not _code.name_in_script(obj)
    if kind.__hash__ is None:
        return True
    has_attributes = kind.__dictoffset__ or (hasattr(kind, "__slots__") and _has_user_slots(kind))
    return bool(has_attributes) and not issubclass(kind, _SINGLETONS) and kind.__module__ != "typing"


def _has_user_slots(kind: type) -> bool:
    return any(vars(base).get("__slots__") and _user_code.is_user_module(base.__module__) for base in kind.__mro__)


def class_key(kind: type) -> OwnerKey:
    """Return where a worker finds a class: in a module that it imports, or else in a definition."""
    module = kind.__module__
    if module != _user_code.SCRIPT and _imports.find(module).owners.get(kind.__qualname__) is kind:
        return module, kind.__qualname__
    definition, _names = define(kind, _imports.epoch)
    return "", definition.version


@functools.lru_cache(maxsize=_replica.CLASSES_MAX)
def define(kind: Any, _epoch: _imports.Epoch) -> tuple[Value, list[str]]:
    """Pickle a class's definition, and return it with its variables' names. `_epoch` is only a key for the cache."""
    pickler = _ValuePickler(None, {})
    _being_defined.add(kind)
    try:
        packed = pickler.pack([kind], f"the class `{kind.__qualname__}`")
    finally:
        _being_defined.remove(kind)
    value = Value(private_hash(packed.digest), packed, pickler.uses, pickler.imported)
    return value, _code.variable_names(kind)


class _ValuePickler(Pickler):
    """Pickles the user's functions by value, since their names may be rebound before the pickle is loaded."""

    def __init__(self, inputs: Inputs | None, origins: Mapping[int, Origin]) -> None:
        super().__init__(Spool(), set(), inputs=inputs)
        self._origins = origins

    def reducer_override(self, obj: Any) -> Any:
        if id(obj) in self._origins:
            # The object may be unpicklable. `pack` finds it in the memo, and starts again with references.
            return object, ()
        return super().reducer_override(obj)

    def reduce_user_code(self, obj: Any) -> Any:
        if isinstance(obj, type):
            if obj in _being_defined:
                return self._reduce_definition(obj)
            return _replica.owner, (class_key(obj),)
        if type(obj) is types.FunctionType and (module := _code.user_module_of(obj)):
            return self.reduce_bound(obj, module)
        return self.reduce_copy(obj)

    def _reduce_definition(self, kind: type) -> Any:
        """Reduce a class as cloudpickle does, but without its data attributes, which are sent as variables."""
        make, arguments, (attributes, slots), *_ = _dynamic_class_reduce(kind)
        for name in _code.variable_names(kind):
            if type(attributes.get(name)) not in _code.METHOD_TYPES:
                attributes.pop(name, None)
        return _replica.make_class, (make, *arguments), (attributes, slots), None, None, _replica.fill_class


class _ReferencingPickler(_ValuePickler):
    """Refers to imported objects and to paths in the project. It is separate because `persistent_id` is slow."""

    def persistent_id(self, obj: Any) -> Any:
        if type(obj) is str and in_main_project(obj) is not None:
            return obj
        origin = self._origins.get(id(obj))
        match origin:
            case ((str(module), _class_path), _variable):
                self.imported.add(module)
        return origin
