"""Hashes the data that a fingerprint only samples. That is too slow for each call, so it happens once for each job."""

from __future__ import annotations

import collections
import contextlib
import pickle
import sys
from typing import Any

from blake3 import blake3

from . import _code
from ._fingerprint import Fingerprint

#: A checksum covers about this much of a value, which bounds what it adds to an import and to a job.
HASHED_BYTES_MAX = 256 << 20
_CHUNK_BYTES = 1 << 20
_COLLECTIONS = (collections.Counter, collections.OrderedDict, collections.defaultdict, collections.deque)


def checksum(fingerprint: Fingerprint) -> bytes:
    """Hash the current contents of the arrays, containers and user's objects that a fingerprint has visited."""
    sink = _Sink()
    # The checksum covers what precedes the limit, too deep a structure, or a change by another thread.
    with contextlib.suppress(OverflowError, RuntimeError, pickle.PicklingError):
        _DataPickler(sink).dump(list(fingerprint.objects.values()))
    return sink.hasher.digest()


class _Sink:
    def __init__(self) -> None:
        self.hasher = blake3()
        self._bytes_left = HASHED_BYTES_MAX

    def write(self, chunk: Any) -> None:
        view = pickle.PickleBuffer(chunk).raw()
        self.hasher.update(view[: self._bytes_left])
        self._bytes_left -= len(view)
        if self._bytes_left <= 0:
            raise OverflowError


class _DataPickler(pickle.Pickler):
    """Walks through built-in containers at the speed of C, and skips the objects of libraries."""

    def __init__(self, sink: _Sink) -> None:
        super().__init__(sink, protocol=5)
        self._sink = sink

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        contents: Any = None
        if obj is list:
            return NotImplemented
        if kind is getattr(sys.modules.get("numpy"), "ndarray", None):
            contents = self._hash_array(obj)
        elif kind in _COLLECTIONS:
            contents = dict(obj) if issubclass(kind, dict) else list(obj)
        elif _code.is_own(kind.__module__):
            with contextlib.suppress(AttributeError):
                contents = object.__getattribute__(obj, "__dict__")
        return list, (), contents

    def _hash_array(self, array: Any) -> Any:
        """Hash an array of numbers, or return the items of an array of objects."""
        if array.dtype.hasobject:
            return array.tolist()
        items = array.ravel("K") if array.flags.forc else array.flat
        step = _CHUNK_BYTES // (array.itemsize or 1) + 1
        for start in range(0, array.size, step):
            self._sink.write(items[start : start + step].tobytes())
        return None
