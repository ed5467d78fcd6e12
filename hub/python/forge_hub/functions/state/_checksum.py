"""Hashes all of a value that a fingerprint only samples, whether or not it can be pickled."""

from __future__ import annotations

import pickle
import sys
from typing import Any, NamedTuple

from blake3 import blake3

from ._fingerprint import Fingerprint

#: A checksum covers about this much of a value, which bounds what it adds to an import and to a job.
HASHED_BYTES_MAX = 256 << 20
HASHED_OBJECTS_MAX = 500_000
_CHUNK_BYTES = 1 << 20


class Checksum(NamedTuple):
    """A hash that is comparable only within this process, and whether it covers all of the value."""

    digest: bytes
    is_complete: bool


def checksum(value: Any) -> Checksum:
    """Hash the current contents of a value."""
    sink = _Sink()
    try:
        _DataPickler(sink).dump(value)
    except OverflowError:
        return Checksum(sink.hasher.digest(), is_complete=False)
    except (RuntimeError, pickle.PicklingError):
        # The structure is too deep, or another thread is changing it. A partial hash would not be reproducible.
        return Checksum(b"", is_complete=False)
    return Checksum(sink.hasher.digest(), is_complete=True)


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
    """Walks through built-in containers at the speed of C, and takes other objects apart as a fingerprint does."""

    def __init__(self, sink: _Sink) -> None:
        super().__init__(sink, protocol=5)
        self._sink = sink
        self._walker = Fingerprint(None)
        self._objects_left = HASHED_OBJECTS_MAX

    def reducer_override(self, obj: Any) -> Any:
        if obj is list:
            return NotImplemented
        self._objects_left -= 1
        if self._objects_left < 0:
            raise OverflowError
        is_array = type(obj) is getattr(sys.modules.get("numpy"), "ndarray", None)
        return list, (), self._hash_array(obj) if is_array else self._walker.all_parts(obj)

    def _hash_array(self, array: Any) -> Any:
        """Hash an array of numbers, or return the items of an array of objects."""
        if array.dtype.hasobject:
            return array.tolist()
        items = array.ravel("K") if array.flags.forc else array.flat
        step = _CHUNK_BYTES // (array.itemsize or 1) + 1
        for start in range(0, array.size, step):
            self._sink.write(items[start : start + step].tobytes())
        return repr((array.shape, array.dtype.str))
