"""Pickles functions and items, and loads values. A large argument becomes an *object*, which travels once."""

from __future__ import annotations

import copy
import functools
import io
import itertools
import pickle
import re
import struct
import sys
import types
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from ._blobs import Buffer, digest_of
from ._environment import RecordingPickler

#: An argument of this size becomes an object if several items have it.
SHARED_BYTES_MIN = 16 << 10
#: An argument of this size becomes an object also in the function and in a single call, so that later jobs need not
#: upload it again. An array of this size is too large to be copied for each of the items that share it.
LARGE_BYTES_MIN = 1 << 20
#: The digests have to fit into the spec. Further arguments are pickled in place.
OBJECTS_MAX = 256

_PROTOCOL = 5
_SCALARS = frozenset({type(None), bool, int, float})
_STRINGS = frozenset({bytes, bytearray, str})
_CONTAINERS = frozenset({list, tuple, dict, set, frozenset})
#: The assumed size of a container's element.
_ELEMENT_BYTES = 16
_PLAIN_MODULES = frozenset({"builtins", "datetime", "numpy"})
#: The function of cloudpickle that sets the attributes of a class that was pickled by value.
_FILL_CLASS = "_class_setstate"
_HAS_CLASS = re.compile(_FILL_CLASS.encode())

_CachedFunction = type(functools.cache(abs))
_sent_classes: weakref.WeakSet[type] = weakref.WeakSet()


class Packer:
    """Pickles the parts of one job. Arguments are recognised by identity, so a packer must not outlive its job.

    Attributes
    ----------
    imported : set of str
        The modules that the pickles need.
    objects : dict
        The pickle of each object, by digest. It refers to the caller's memory instead of copying it.
    """

    def __init__(self) -> None:
        self.imported: set[str] = set()
        self.objects: dict[str, list[Buffer]] = {}
        #: By `id`: an argument, whose ID thus cannot be reused, and its digest, or None if it is pickled in place.
        self._digests: dict[int, tuple[Any, str | None]] = {}

    def function(self, function: Any) -> bytes:
        """Return the pickle of the function."""
        return self._dump(function, self._refer_if_large)

    def items(self, items: Sequence[Any]) -> list[bytes | Exception]:
        """Return the pickle of each item, or the reason why it has none."""
        if len(items) == 1:
            return [self._try(items[0], self._refer_if_large)]
        # The first pass counts the items that have each candidate. Its pickles are final only if they have none.
        users: Counter[int] = Counter()
        candidates: dict[int, Any] = {}
        found: set[int] = set()

        def survey(value: Any, size: int) -> _Reference | None:
            is_new = id(value) not in candidates
            candidates[id(value)] = value
            found.add(id(value))
            # An item's own container may hold shared arrays.
            return None if is_new and type(value) in _CONTAINERS else _Reference("")

        pickles, again = [], []
        for index, item in enumerate(items):
            pickles.append(self._try(item, survey))
            if found:
                users.update(found)
                found.clear()
                again.append(index)
        shared = [key for key, count in users.items() if count > 1]
        shared.sort(key=lambda key: users[key] * _size(candidates[key]), reverse=True)
        chosen = {key: candidates[key] for key in shared[: OBJECTS_MAX - len(self.objects)]}
        candidates.clear()

        def refer(value: Any, size: int) -> _Reference | None:
            digest = self._digest(value) if id(value) in chosen else None
            return _Reference(digest, is_shared=True) if digest else None

        for index in again:
            pickles[index] = self._try(items[index], refer)
        return pickles

    def _refer_if_large(self, value: Any, size: int) -> _Reference | None:
        digest = self._digest(value) if size >= LARGE_BYTES_MIN and type(value) not in _CONTAINERS else None
        return _Reference(digest) if digest else None

    def _digest(self, value: Any) -> str | None:
        """Make a value an object, if it can be one."""
        if id(value) not in self._digests:
            self._digests[id(value)] = (value, self._add_object(value) if len(self.objects) < OBJECTS_MAX else None)
        return self._digests[id(value)][1]

    def _add_object(self, value: Any) -> str | None:
        parts = _Parts()
        try:
            _PlainPickler(parts, self.imported).dump(value)
        except pickle.PicklingError:
            return None
        if (digest := digest_of(*parts)) in self.objects:
            # Two equal arrays must not become one on the worker, which ignores what follows a pickle.
            parts.append(b"%d" % len(self.objects))
            digest = digest_of(*parts)
        self.objects[digest] = parts
        return digest

    def _try(self, value: Any, refer: _Refer) -> bytes | Exception:
        try:
            return self._dump(value, refer)
        except Exception as error:
            return error

    def _dump(self, value: Any, refer: _Refer) -> bytes:
        if type(value) in _SCALARS or (type(value) in _STRINGS and len(value) < SHARED_BYTES_MIN):
            return pickle.dumps(value, _PROTOCOL)
        parts = _Parts()
        _Pickler(parts, self.imported, refer).dump(value)
        return b"".join(parts)


def index(pickles: Sequence[bytes]) -> bytes:
    """Return what precedes the pickles in a spec's `items`."""
    return struct.pack(f"<{len(pickles) + 2}Q", len(pickles), 0, *itertools.accumulate(map(len, pickles)))


def load(pickled: bytes | memoryview) -> Any:
    """Unpickle what a call returned or raised."""
    return _Unpickler(io.BytesIO(pickled)).load() if _HAS_CLASS.search(pickled) else pickle.loads(pickled)


class _Unpickler(pickle.Unpickler):
    """Leaves the caller's classes alone, whose methods cloudpickle would replace by copies with stale globals."""

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if name == _FILL_CLASS:
            return lambda kind, state: kind if kind in _sent_classes else found(kind, state)
        return found


@dataclass
class _Reference:
    digest: str
    #: Whether several calls get the object, which a worker loads only once.
    is_shared: bool = False


#: Given a candidate and its size, returns what stands for it, or None to pickle it in place.
_Refer = Callable[[Any, int], _Reference | None]


class _Parts(list[Buffer]):
    """A file that keeps large buffers instead of copying them."""

    def write(self, data: Any) -> None:
        self.append(data if type(data) is bytes else pickle.PickleBuffer(data).raw())


def _is_array(value: Any) -> bool:
    return type(value) is getattr(sys.modules.get("numpy"), "ndarray", None)


def _size(value: Any) -> int:
    """Estimate the size of a string, a container or an array."""
    return int(value.nbytes) if _is_array(value) else len(value) * (1 if type(value) in _STRINGS else _ELEMENT_BYTES)


class _Pickler(RecordingPickler):
    """Offers each large string, container and array to `refer`."""

    def __init__(self, file: _Parts, imported: set[str], refer: _Refer) -> None:
        super().__init__(file, imported)
        self._refer = refer

    def persistent_id(self, value: Any) -> str | None:
        kind = type(value)
        if kind in _STRINGS or kind in _CONTAINERS:
            size = len(value) if kind in _STRINGS else len(value) * _ELEMENT_BYTES
            reference = self._refer(value, size) if size >= SHARED_BYTES_MIN else None
            return reference.digest if reference else None
        return str(value.digest) if kind is _Reference else None

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, type):
            _sent_classes.add(obj)
        if type(obj) is _CachedFunction and (obj.__module__ == "__main__" or "<locals>" in obj.__qualname__):
            # It would be pickled as a name, which a worker cannot look up.
            return functools.lru_cache(**obj.cache_parameters()), (obj.__wrapped__,)
        if type(obj) is types.CodeType:
            # cloudpickle replaces the file name, without which a remote traceback says little.
            rebuild, fields = self.dispatch_table[types.CodeType](obj)
            return rebuild, tuple(obj.co_filename if field == "<dynamic-code>" else field for field in fields)
        if not (_is_array(obj) and obj.nbytes >= SHARED_BYTES_MIN and (reference := self._refer(obj, obj.nbytes))):
            return super().reducer_override(obj)
        numpy = sys.modules["numpy"]
        # A call must not change a shared array for the next one, so it gets a copy or cannot write to it.
        if not reference.is_shared:
            return numpy.asarray, (reference,)
        if obj.nbytes < LARGE_BYTES_MIN:
            return copy.copy, (reference,)
        return numpy.asarray, (reference,), False, None, None, numpy.ndarray.setflags


class _PlainPickler(RecordingPickler):
    """Accepts only plain data. Instances in a pickle of their own would lose their identity with those outside it."""

    def reducer_override(self, obj: Any) -> Any:
        module = getattr(obj, "__module__", None) if callable(obj) else type(obj).__module__
        if str(module).partition(".")[0] not in _PLAIN_MODULES:
            raise pickle.PicklingError("not plain data")
        return super().reducer_override(obj)
