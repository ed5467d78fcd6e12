"""Detects changes to a value in bounded time, whether or not it can be pickled. Large values are sampled."""

from __future__ import annotations

import collections
import contextlib
import contextvars
import copyreg
import functools
import itertools
import logging
import marshal
import operator
import pathlib
import pickle
import sys
import threading
import types
import weakref
from collections.abc import Collection
from typing import Any

from .._replica import read_variable
from . import _code

#: Maximum size of a buffer that is hashed in full. A longer one is sampled.
BUFFER_BYTES_MAX = 256 << 10
ITEMS_MAX = 10_000
SAMPLE_ITEMS = 16
#: Visiting an object costs about as much as this many scalars, and a scalar as much as this many bytes.
OBJECT_COST = 25
BYTES_PER_COST = 32
#: The budget for visiting a value, in scalars. A larger value gets a coarser fingerprint, with lower limits.
COST_MAX = 50_000
COARSE_COST_MAX = 2_500
COARSE_ITEMS_MAX = 100

_NUMBERS = frozenset({type(None), bool, int, float, complex})
_STRINGS = frozenset({str, bytes})
SCALARS = _NUMBERS | _STRINGS
_CONTAINERS = frozenset({list, tuple, set, frozenset, dict, types.MappingProxyType, collections.deque})
#: The objects of these modules hold what the user puts into them, rather than a library's internals.
_TRANSPARENT_MODULES = ("builtins", "collections", "types", "functools", "argparse")
_COMPARED_BY_IDENTITY = (logging.Logger, weakref.WeakKeyDictionary, weakref.WeakValueDictionary, weakref.WeakSet)


class Fingerprint:
    """A summary of a value's contents, which is comparable only within this process.

    Attributes
    ----------
    objects : dict
        The objects that were visited, by ID.
    shareable : list
        The mutable ones that another variable may hold too.
    uses : Uses
        The user's code among them.
    is_sampled : bool
        Whether a change can go unnoticed.
    """

    def __init__(self, value: Any, earlier: Fingerprint | None = None) -> None:
        self.value = value
        self._is_coarse: bool = earlier is not None and earlier._is_coarse
        #: The objects that can describe themselves only by making a large copy, by ID.
        self._opaque: dict[int, Any] = dict(earlier._opaque) if earlier else {}
        self.uses = _code.Uses()
        self.has_paths = False
        #: The objects that are compared by their IDs, which must not be reused.
        self._named: list[Any] = [value.__code__, value.__defaults__] if type(value) is types.FunctionType else []
        if not self._walk() and earlier is None:
            self._is_coarse = True
            self._walk()
        self._is_constant = not self.objects
        self._summary = None if earlier else _summary(value)
        self._contents: _Contents | None = None
        if (
            self.objects
            and not (earlier or self.is_sampled)
            and _CONTAINERS.issuperset(map(type, self.objects.values()))
        ):
            contents = _Contents(list(self.objects.values()))
            # Another thread may have changed the value since the walk.
            if Fingerprint(value, self).digest == self.digest:
                self._contents = contents

    def matches(self, value: Any, kept: Collection[Any] = ()) -> bool:
        """Return whether this is still the same value, which still holds the objects in `kept`."""
        if value is not self.value:
            return type(value) in SCALARS and type(value) is type(self.value) and _is_same_scalar(value, self.value)
        if self._is_constant or (self._summary and self._summary == _summary(value)):
            return True
        if self._contents and self._contents.is_same():
            return True
        now = Fingerprint(value, self)
        return now.digest == self.digest and all(id(each) in now.objects for each in kept)

    def _walk(self) -> bool:
        """Visit the value breadth first, and return whether the budget sufficed."""
        self.objects: dict[int, Any] = {}
        self.shareable: list[Any] = []
        self.is_sampled = self._is_coarse
        self._budget = COARSE_COST_MAX if self._is_coarse else COST_MAX
        self._tokens: list[Any] = []
        numbers: dict[int, int] = {}
        pending = collections.deque([(self.value, True)])
        while pending and self._budget > 0:
            obj, is_exposed = pending.popleft()
            kind: Any = type(obj)
            if type(kind).__hash__ is None or (kind.__hash__ is None and issubclass(kind, type)):
                # A metaclass has made the class unhashable, which rules out pickling too.
                self._tokens.append(id(obj))
            elif kind in SCALARS:
                self._tokens.append(hash(obj) if kind is str else _scalar_token(obj))
            elif id(obj) in numbers:
                self._tokens.append((numbers[id(obj)],))
            elif self._is_named(obj):
                self._tokens.append(id(obj))
                self._named.append(obj)
            else:
                self._budget -= OBJECT_COST
                self._tokens.append(id(kind))
                self.objects[id(obj)] = obj
                is_users = _code.is_own(kind.__module__) if kind not in _CONTAINERS else False
                if kind.__hash__ in (None, object.__hash__):
                    numbers[id(obj)] = len(numbers)
                    if is_exposed:
                        self.shareable.append(obj)
                is_exposed = is_exposed and (is_users or kind.__module__ in _TRANSPARENT_MODULES)
                if is_users:
                    pending.append((kind, False))
                pending.extend(zip(self._parts(obj), itertools.repeat(is_exposed)))
        self.digest = hash(tuple(self._tokens))
        self._tokens.clear()
        return not pending

    def _is_named(self, obj: Any) -> bool:
        """Return whether an object's contents are someone else's, or are variables of their own."""
        kind = type(obj)
        if issubclass(kind, types.ModuleType):
            name = object.__getattribute__(obj, "__dict__").get("__name__")
            if _code.is_own(name):
                self.uses.modules[name] = None
            return True
        if issubclass(kind, type):
            if _code.is_tracked_class(obj):
                self.uses.classes[obj] = None
                return True
            return not _code.is_own(obj.__module__)
        if kind is types.FunctionType or kind is _code.CachedFunction:
            return not _code.is_own(obj.__module__) and _code.is_global(obj)
        return kind is types.CodeType or kind in _COMPARED_BY_IDENTITY or str(kind.__module__).startswith("forge_hub.")

    def _parts(self, obj: Any) -> Collection[Any]:
        """Return the objects that make up an object."""
        kind = type(obj)
        try:
            if kind in _CONTAINERS:
                return self._items(obj)
            if kind is types.FunctionType:
                return self._function_parts(obj)
            if kind is _code.CachedFunction:
                counter = vars(obj).setdefault("cache_clear", _code.ClearCounter(obj))
                return [obj.__wrapped__, getattr(counter, "count", 0)]
            if "numpy" in sys.modules and kind.__module__ == "numpy" and kind.__name__ in ("ndarray", "memmap"):
                return self._array_parts(obj)
            if kind in (bytearray, memoryview, pickle.PickleBuffer) or kind.__module__ == "array":
                return self._buffer_parts(pickle.PickleBuffer(obj).raw())
            if issubclass(kind, type):
                return [*obj.__bases__, *(read_variable(obj, name) for name in _code.variable_names(obj))]
            self.has_paths |= issubclass(kind, pathlib.PurePath)
            return _wrapped(obj) or self._reduced_parts(obj)
        except Exception:
            # The object cannot be pickled, like a lock, or another thread is changing it.
            return _own_attributes(obj)

    def all_parts(self, obj: Any) -> Collection[Any]:
        """Return what makes up an object that is neither an array nor one of pickle's basic types, without sampling."""
        kind = type(obj)
        try:
            # The contents of a memory map belong to its file.
            if self._is_named(obj) or kind is getattr(sys.modules.get("numpy"), "memmap", None):
                return [id(obj)]
            if issubclass(kind, (type, types.FunctionType, _code.CachedFunction)) or _wrapped(obj):
                return self._parts(obj)
            if kind is types.MappingProxyType:
                return dict(obj)
            if kind is memoryview:
                return [pickle.PickleBuffer(obj)]
            reduced = _reduce(obj)
            return [id(kind), *reduced[1:3], *(list(items) for items in reduced[3:5] if items)]
        except RecursionError:
            raise
        except Exception:
            return _own_attributes(obj)

    def _items(self, container: Any) -> list[Any]:
        self._tokens.append(len(container))
        is_mapping = type(container) in (dict, types.MappingProxyType)
        parts = []
        for column in (container.keys(), container.values()) if is_mapping else (container,):
            items = self._sample(column)
            self._budget -= len(items)
            kinds = set(map(type, items))
            if kinds <= _NUMBERS:
                # Use marshal version 2: later ones depend on reference counts, and `hash` confuses -1 with -2, and 1
                # with 1.0.
                self._tokens.append(marshal.dumps(items, 2))
            elif kinds == {str}:
                self._tokens.append(hash(tuple(items)))
            else:
                parts += items
        return parts

    def _sample(self, items: Any) -> list[Any]:
        if len(items) <= (COARSE_ITEMS_MAX if self._is_coarse else ITEMS_MAX):
            return list(items)
        self.is_sampled = True
        if type(items) in (list, tuple):
            return [*items[:: len(items) // SAMPLE_ITEMS], items[-1]]
        last = () if type(items) in (set, frozenset) else itertools.islice(reversed(items), SAMPLE_ITEMS // 2)
        return [*itertools.islice(items, SAMPLE_ITEMS // 2), *last]

    def _function_parts(self, function: types.FunctionType) -> list[Any]:
        if _code.is_single_dispatch(function):
            return [vars(function)["registry"]]
        home = _code.home_of(function)
        if home:
            self.uses.functions[home, function.__code__] = None
        parts = [hash(function.__code__), function.__defaults__, function.__kwdefaults__, vars(function) or None]
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):
                parts.append(cell.cell_contents)
        if not home and _code.is_own(function.__globals__.get("__name__")):
            # The function has a namespace of its own, as under `runpy`, and travels with a copy of it.
            parts += map(function.__globals__.get, _code.names_in(function.__code__).globals)
        return parts

    def _array_parts(self, array: Any) -> list[Any]:
        self._tokens.append((array.shape, array.dtype))
        if array.nbytes > BUFFER_BYTES_MAX or (self._is_coarse and array.size > COARSE_ITEMS_MAX):
            self.is_sampled = True
            samples = _array_samples(array)
        else:
            self._budget -= array.nbytes // BYTES_PER_COST
            samples = [array]
        return [each.tolist() if array.dtype.hasobject else each.tobytes() for each in samples]

    def _buffer_parts(self, view: memoryview) -> list[Any]:
        if len(view) <= BUFFER_BYTES_MAX:
            self._budget -= len(view) // BYTES_PER_COST
            return [bytes(view)]
        self.is_sampled = True
        return [len(view), bytes(view[:: len(view) // SAMPLE_ITEMS | 1]), view[-1]]

    def _reduced_parts(self, obj: Any) -> list[Any]:
        """Return what pickle would save, which leaves out the caches that libraries keep in their objects."""
        kind: Any = type(obj)
        if frame := _frame_parts(obj):
            self._named += obj.axes
            self._tokens.append(frame[0])
            return frame[1]
        if kind.__module__ == "torch.storage":
            # A tensor makes a new wrapper for its storage each time, which would serialize all of it.
            self.is_sampled = True
            return []
        if id(obj) not in self._opaque:
            reduced = _reduce(obj)
            parts = [*reduced[1], *reduced[2:3]]
            if not any(type(part) is bytes and len(part) > BUFFER_BYTES_MAX for part in parts):
                if reduced[0] and issubclass(kind, dict):
                    return [*parts, len(obj), self._sample(obj.keys()), self._sample(obj.values())]
                return parts + [list(itertools.islice(items, ITEMS_MAX + 1)) for items in reduced[3:5] if items]
            self._opaque[id(obj)] = obj
        self.is_sampled = True
        return []


class _Contents:
    """The items of some built-in containers, which can be compared without a loop in Python."""

    def __init__(self, containers: list[Any]) -> None:
        self._views = containers + [each.values() for each in containers if hasattr(each, "values")]
        self._lengths = list(map(len, self._views))
        self._items = list(itertools.chain.from_iterable(self._views))

    def is_same(self) -> bool:
        if list(map(len, self._views)) != self._lengths:
            return False
        return all(map(operator.is_, self._items, itertools.chain.from_iterable(self._views)))


def _reduce(obj: Any) -> tuple[Any, ...]:
    """Take an object apart into a tuple like that of `__reduce__`, whose callable may be None."""
    kind: Any = type(obj)
    if kind.__module__ == "itertools":
        # Pickling these is deprecated.
        return None, [repr(obj)]
    if any("__class__" in vars(base) for base in kind.__mro__[:-1]):
        # Pickling a lazy proxy would make it load its target.
        return None, []
    reducer = copyreg.dispatch_table.get(kind)
    reduced = reducer(obj) if reducer else kind.__reduce_ex__(obj, 5)
    return (None, [reduced, getattr(obj, "__wrapped__", None)]) if isinstance(reduced, str) else tuple(reduced)


def _own_attributes(obj: Any) -> list[Any]:
    """Return the `__dict__` of an instance of the user's classes, and nothing for other objects."""
    with contextlib.suppress(AttributeError):
        if _code.is_own(type(obj).__module__):
            return [object.__getattribute__(obj, "__dict__")]
    return []


def _wrapped(obj: Any) -> list[Any]:
    """Return the contents of a descriptor, a decorator or a thread's storage, which pickle does not look into."""
    kind = type(obj)
    if kind in (classmethod, staticmethod):
        return [obj.__func__]
    if kind is types.MethodType:
        return [obj.__func__, obj.__self__]
    if issubclass(kind, property):
        return [obj.fget, obj.fset, obj.fdel]
    if kind is functools.cached_property:
        return [obj.func]
    if kind is threading.local:
        return [vars(obj)]
    if kind is contextvars.ContextVar:
        return [obj.get(None)]
    return [obj.py_func] if _code.is_jitted(obj) else []


def _array_samples(array: Any) -> list[Any]:
    # An odd step reaches different columns.
    return [array.flat[:: array.size // SAMPLE_ITEMS | 1], array.flat[-1:]]


def _frame_parts(obj: Any) -> tuple[Any, list[Any]] | None:
    """Identify the indexes of a DataFrame, and return its arrays. This private shortcut is faster than pickle's way."""
    if type(obj) is not getattr(sys.modules.get("pandas"), "DataFrame", None) or obj.attrs:
        return None
    try:
        # An index is immutable, except for its names.
        indexes = tuple([(id(axis), *(axis.names if axis.nlevels > 1 else [axis.name])) for axis in obj._mgr.axes])
        return indexes, [block.values for block in obj._mgr.blocks]
    except AttributeError:
        return None


def _summary(value: Any) -> object:
    """Identify the contents of the most common variables without a walk, or return None.

    Those are large arrays and DataFrames of numbers, and functions that hold nothing mutable.
    """
    if type(value) is types.FunctionType:
        return _function_summary(value)
    if type(value) is getattr(sys.modules.get("numpy"), "ndarray", None):
        if value.nbytes <= BUFFER_BYTES_MAX or value.dtype.hasobject:
            return None
        return value.shape, value.dtype, [each.tobytes() for each in _array_samples(value)]
    if frame := _frame_parts(value):
        blocks = list(map(_summary, frame[1]))
        return (frame[0], blocks) if all(blocks) else None
    return None


def _function_summary(value: types.FunctionType) -> object:
    if value.__closure__ or value.__kwdefaults__ or vars(value):
        return None
    defaults = value.__defaults__ or ()
    is_bound = getattr(sys.modules.get(value.__module__), "__dict__", None) is value.__globals__
    return (id(value.__code__), id(defaults)) if is_bound and SCALARS.issuperset(map(type, defaults)) else None


def _scalar_token(value: Any) -> Any:
    return (bytes, hash(value)) if type(value) is bytes else marshal.dumps(value, 2)


def _is_same_scalar(first: Any, second: Any) -> bool:
    return bool(first == second if type(first) in _STRINGS else _scalar_token(first) == _scalar_token(second))
