"""Keeps pickles on disk until they are sent, and finds the bytes that they have in common.

It knows nothing of what the bytes mean, so sending them only once cannot change what a call gets.
"""

from __future__ import annotations

import pickle
import tempfile
import threading
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from ._blobs import Buffer, digest_of

#: Minimum size of data that is written to the spool. Anything smaller stays in memory.
SPOOLED_BYTES_MIN = 512
#: Minimum size of a run of bytes that is worth sharing between pickles.
SHARED_BYTES_MIN = 16 << 10
#: A spool file stays in memory up to this size. At `FILE_BYTES_MAX` a new one starts, so old ones can be deleted.
MEMORY_BYTES_MAX = 4 << 20
FILE_BYTES_MAX = 1 << 30
#: How many recent pieces are recognised by their digest, and how many are searched for a common stretch.
RECENT_MAX = 256
BASES_MAX = 8
PROBE_BYTES = 256
#: How many unchanging arrays are referenced instead of copied. They may be temporaries, which must not pile up.
BORROWED_MAX = 4


class File:
    """A temporary file that grows, and that any thread can read in slices."""

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(MEMORY_BYTES_MAX)  # noqa: SIM115
        self._lock = threading.Lock()
        self._size = 0
        self._has_moved = False
        weakref.finalize(self, self._file.close)

    def write(self, data: Buffer) -> None:
        with self._lock:
            if len(data) > MEMORY_BYTES_MAX:
                self._file.rollover()
            if self._has_moved:
                self._file.seek(self._size)
                self._has_moved = False
            self._size += self._file.write(data)

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice) -> bytes:
        with self._lock:
            self._file.seek(part.start)
            self._has_moved = True
            return self._file.read(part.stop - part.start)


class Piece:
    """Some bytes of a file or an array, which lasts as long as any of its pieces."""

    __slots__ = ("__weakref__", "_file", "_offset", "_size", "digest", "uses")

    def __init__(self, file: File | memoryview, offset: int, size: int, digest: str) -> None:
        self._file = file
        self._offset = offset
        self._size = size
        self.digest = digest
        self.uses = 0

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice) -> bytes:
        return bytes(self._file[self._offset + part.start : self._offset + min(part.stop, self._size)])


class Span(NamedTuple):
    """A range of a piece."""

    piece: Piece
    start: int
    end: int


Part = bytes | Span


class Spool:
    """Stores each run of bytes once. With `is_static`, the contents of an array are taken not to change."""

    def __init__(self, is_static: bool = False) -> None:
        self._is_static = is_static
        self._file: File | None = None
        self._pieces: weakref.WeakValueDictionary[str, Piece] = weakref.WeakValueDictionary()
        self._recent: deque[Piece] = deque(maxlen=RECENT_MAX)
        self._bases: deque[Piece] = deque(maxlen=BASES_MAX)
        self._arrays: dict[tuple[int, int], tuple[weakref.ref[Any], Piece]] = {}

    def add(self, data: Buffer) -> Part:
        """Store a copy of `data`, and return the copy or a reference to it."""
        return bytes(data) if len(data) < SPOOLED_BYTES_MIN else _use(self._piece(data), 0, len(data))

    def add_buffer(self, buffer: pickle.PickleBuffer) -> Part:
        """Like `add`, but an array that has been seen need not be hashed again."""
        data = buffer.raw()
        owner = memoryview(buffer).obj
        if not (self._is_static and hasattr(owner, "__array_interface__")):
            return self.add(data)
        key = (owner.__array_interface__["data"][0], len(data))
        while hasattr(base := getattr(owner, "base", None), "__array_interface__"):
            owner = base  # type: ignore[assignment]
        if key not in self._arrays or self._arrays[key][0]() is not owner:
            is_borrowed = len(self._arrays) < BORROWED_MAX
            piece = Piece(data, 0, len(data), digest_of(data)) if is_borrowed else self._piece(data)
            self._arrays[key] = (weakref.ref(owner), self._pieces.setdefault(piece.digest, piece))
        return _use(self._arrays[key][1], 0, len(data))

    def add_similar(self, data: bytes) -> list[Part]:
        """Like `add`, but share a long run with an earlier pickle, as when calls have the same large object."""
        if len(data) < SHARED_BYTES_MIN:
            return [self.add(data)] if data else []
        for base in self._bases:
            start, at, size = _common_stretch(base, data)
            if size >= max(SHARED_BYTES_MIN // 2, len(data) // 4):
                before = self.add_similar(data[:at])
                after = self.add_similar(data[at + size :])
                return [*before, _use(base, start, start + size), *after]
        self._bases.append(piece := self._piece(data))
        return [_use(piece, 0, len(data))]

    def _piece(self, data: Buffer) -> Piece:
        if (piece := self._pieces.get(digest := digest_of(data))) is None:
            if self._file is None or len(self._file) > FILE_BYTES_MAX:
                self._file = File()
                self._recent.clear()
            piece = self._pieces[digest] = Piece(self._file, len(self._file), len(data), digest)
            self._file.write(data)
        self._recent.append(piece)
        return piece


def _use(piece: Piece, start: int, end: int) -> Span:
    piece.uses += 1
    return Span(piece, start, end)


def _common_stretch(base: Piece, data: bytes) -> tuple[int, int, int]:
    """Return where a stretch around the middle of `base` starts there and in `data`, and its size."""
    middle = len(base) // 2
    probe = base[middle : middle + PROBE_BYTES]
    # Search from the same offset first: in repetitive data the probe matches everywhere.
    if (at := data.find(probe, middle)) < 0 and (at := data.rfind(probe)) < 0:
        return 0, 0, 0
    before = _longest(min(middle, at), lambda a, b: base[middle - b : middle - a] == data[at - b : at - a])
    rest = min(len(base) - middle, len(data) - at)
    after = _longest(rest, lambda a, b: base[middle + a : middle + b] == data[at + a : at + b])
    return middle - before, at - before, before + after


def _longest(limit: int, is_equal: Callable[[int, int], bool]) -> int:
    size = 0
    step = SHARED_BYTES_MIN
    while step:
        if size + step <= limit and is_equal(size, size + step):
            size += step
        else:
            step //= 2
    return size


class Writer:
    """The file and the buffer callback of a pickler, whose output goes to a spool."""

    def __init__(self, spool: Spool) -> None:
        self._spool = spool
        self._opcodes: list[bytes] = []
        self._stream: list[Part] = []
        self._buffers: list[Part] = []
        self._expects_string = False

    def write(self, data: Any) -> None:
        # A pickler writes whole frames, except that a large string comes by itself, after a write that ends in its
        # opcode. Frames are optional (PEP 3154), and their headers would be at other places in each pickle.
        if self._expects_string:
            self._flush()
            self._stream.append(self._spool.add(pickle.PickleBuffer(data).raw()))
            self._expects_string = False
            return
        at = 2 if data[:1] == pickle.PROTO else 0
        size = int.from_bytes(data[at + 1 : at + 9], "little") if data[at : at + 1] == pickle.FRAME else None
        self._expects_string = size != len(data) - at - 9
        self._opcodes.append(data if size is None else data[:at] + data[at + 9 :])

    def is_in_band(self, buffer: pickle.PickleBuffer) -> bool:
        if len(buffer.raw()) < SHARED_BYTES_MIN:
            return True
        self._buffers.append(self._spool.add_buffer(buffer))
        return False

    def take(self) -> tuple[list[Part], list[Part]]:
        """Return the pickle that has just been written, and its out-of-band buffers."""
        self._flush()
        taken = self._stream, self._buffers
        self._stream = []
        self._buffers = []
        self._expects_string = False
        return taken

    def _flush(self) -> None:
        opcodes, self._opcodes = b"".join(self._opcodes), []
        self._stream += self._spool.add_similar(opcodes)
