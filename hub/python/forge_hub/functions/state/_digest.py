"""Hashes values, so that this process can tell later whether something inside them has changed."""

from __future__ import annotations

import math
import pathlib
import pickle
import sys
import types
from dataclasses import dataclass, field
from typing import Any

import cloudpickle
from blake3 import blake3

from . import _code

#: A value is *small* if its pickle has at most this size.
SMALL_BYTES_MAX = 64 << 10
#: From this size on, pickling a variable for each submission is worth a hint.
HINT_BYTES_MIN = 1 << 20
IMMUTABLE = frozenset({type(None), bool, int, float, str, bytes, type(pathlib.Path())})


@dataclass
class Digest:
    hash: object
    #: The objects whose IDs were hashed. Holding them keeps those IDs from being reused.
    held: list[Any] = field(compare=False)
    #: The size of the pickle that was hashed.
    bytes: int = 0


def digest(value: Any, bytes_max: float = math.inf) -> Digest | None:
    """Return the digest of a value, or None if its pickle exceeds `bytes_max` or cannot be written."""
    if type(value) is types.FunctionType and not (value.__closure__ or value.__kwdefaults__ or value.__dict__):
        # A fast path: most variables of a module are plain functions, and each submission digests all of them.
        defaults = value.__defaults__
        if not defaults or IMMUTABLE.issuperset(map(type, defaults)):
            return Digest((id(value.__code__), id(defaults)), [value.__code__, defaults])
    file = _HashingFile(bytes_max)
    pickler = _DigestPickler(file)
    try:
        pickler.dump(value)
    except Exception:
        return None
    return Digest(file.hash.digest(), pickler.held, file.size)


class _HashingFile:
    def __init__(self, bytes_max: float) -> None:
        self.hash = blake3()
        self.size = 0
        self._bytes_max = bytes_max

    def write(self, data: Any) -> None:
        view = pickle.PickleBuffer(data).raw()
        self.size += view.nbytes
        if self.size > self._bytes_max:
            raise OverflowError("the value is too large")
        self.hash.update(view)


class _DigestPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Writes a pickle that is never loaded. Classes, modules, code and what cannot be pickled count by identity."""

    def __init__(self, file: _HashingFile) -> None:
        super().__init__(file, protocol=5)
        self.held: list[Any] = []

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if obj is int:
            # `_by_identity` reduces objects to calls of `int`, so reducing `int` in that way would never end.
            return NotImplemented
        if kind is types.FunctionType and _code.is_single_dispatch(obj):
            return self._by_identity(obj, dict(obj.registry))
        if kind is types.FunctionType:
            state = (obj.__code__, obj.__defaults__, obj.__kwdefaults__, obj.__closure__, vars(obj))
            return self._by_identity(obj, *state)
        if kind is _code.CachedFunction:
            return self._by_identity(obj, obj.__wrapped__)
        if issubclass(kind, (type, types.ModuleType, types.CodeType)):
            return self._by_identity(obj)
        if kind is getattr(sys.modules.get("numpy"), "memmap", None) and obj.mode in ("r", "r+", "w+"):
            # The contents are those of a file, which may be larger than the memory.
            return self._by_identity(obj)
        try:
            return self.dispatch_table[kind](obj) if kind in self.dispatch_table else obj.__reduce_ex__(5)
        except Exception:
            return self._by_identity(obj)

    def _by_identity(self, obj: Any, *state: Any) -> Any:
        self.held.append(obj)
        return int, (id(obj),), state
