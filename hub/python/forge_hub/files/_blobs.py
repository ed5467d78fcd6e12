"""Uploads and downloads that resume after an interruption and are verified against their BLAKE3 digest.

Over a long link they use several connections, like those of the Rust client in `hub/interfaces/client`.
Every upload belongs to the jobs that use it, and is deleted with the last of them.
"""

from __future__ import annotations

import io
import mmap
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, as_completed, wait
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Protocol, TypeVar
from urllib.parse import quote

from blake3 import blake3
from urllib3 import BaseHTTPResponse
from urllib3.exceptions import HTTPError, ProtocolError

from ..display._progress import Bar
from ..errors import ForgeError, InvalidRequestError, UnavailableError
from ..transport._transport import Transport
from ..transport._waiting import Threads, check_wanted

Buffer = bytes | bytearray | memoryview
T = TypeVar("T")
R = TypeVar("R")

#: Size of each write. It must finish within the transport's timeout, even on a slow link that connections share.
CHUNK_BYTES = 128 << 10
#: Minimum size of a resumable upload. A smaller blob is sent without first asking how much of it the hub has.
PROBE_BYTES_MIN = 64 << 10
#: Minimum size of a blob that is uploaded in parallel parts over a high-latency link.
SPLIT_BYTES_MIN = 2 << 20
PARTS = 8
#: A download is split into pieces within these bounds, of which each connection holds one in memory.
PIECE_BYTES_MIN = 64 << 10
PIECE_BYTES_MAX = 8 << 20
DOWNLOAD_CONNECTIONS_MAX = 16
_END = 2**63


class Contents(Protocol):
    """Bytes in memory or on disk."""

    def __len__(self) -> int: ...
    def __getitem__(self, part: slice, /) -> Buffer: ...


class _OpenFile:
    def __init__(self, file: BinaryIO) -> None:
        self._file, self._size, self._lock = file, file.seek(0, os.SEEK_END), threading.Lock()

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice) -> bytes:
        size = min(part.stop, self._size) - part.start
        try:
            with self._lock:
                self._file.seek(part.start)
                chunk = self._file.read(size)
        except OSError as error:  # urllib3 would take it for a network error
            raise ForgeError(f"could not read {self._file.name}: {error}") from error
        if len(chunk) < size:
            raise InvalidRequestError(f"{self._file.name} changed during the upload")
        return chunk


def _flat(parts: Sequence[Contents]) -> list[Contents]:
    return [memoryview(part).cast("B") if isinstance(part, Buffer) else part for part in parts if len(part)]


def _chunks(parts: Sequence[Contents], skip: int) -> Iterator[Buffer]:
    for part in parts:
        for start in range(skip, len(part), CHUNK_BYTES):
            yield part[start : start + CHUNK_BYTES]
        skip = max(0, skip - len(part))


def digest_of(*parts: Contents) -> str:
    """Return the digest of the concatenated parts, as ``blake3:…``."""
    hasher = blake3()
    for chunk in _chunks(_flat(parts), 0):
        hasher.update(chunk)
    return f"blake3:{hasher.hexdigest()}"


def digest_of_file(path: Path) -> str:
    """Return the digest of a file."""
    with path.open("rb") as file:
        return digest_of(_OpenFile(file))


def upload(
    transport: Transport,
    parts: Sequence[Contents],
    name: str | None = None,
    digest: str | None = None,
    is_private: bool = False,
) -> str:
    """Upload the concatenation of `parts`, unless the project has it already, and return its digest."""
    flat = _flat(parts)
    return _put(
        transport,
        digest or digest_of(*flat),
        sum(map(len, flat)),
        lambda skip: map(bytes, _chunks(flat, skip)),
        name,
        is_private,
    )


def upload_file(transport: Transport, path: str | os.PathLike[str]) -> str:
    """Upload a file under its name, unless the project has it already, and return its digest."""
    path = Path(path).expanduser()
    with path.open("rb") as file:
        return upload(transport, [_OpenFile(file)], path.name)


def claim(transport: Transport, digests: Sequence[str]) -> list[str]:
    """Have the hub keep earlier uploads for one more submission or addition. Return those that it lacks."""
    return list(transport.json("POST", "/v1/blobs/exists", body={"digests": digests, "claim": True})["missing"])


def in_parallel(request: Callable[[T], R], items: Sequence[T]) -> list[R]:
    """Like `map`, but a few at a time, which hides the round trips."""
    # A progress bar needs the main thread.
    if len(items) <= 1:
        return list(map(request, items))
    positions = deque(range(len(items)))
    results: dict[int, R] = {}

    def work() -> None:
        while True:
            check_wanted()
            try:
                position = positions.popleft()
            except IndexError:
                return
            results[position] = request(items[position])

    with Threads() as threads:
        workers = [threads.start(work) for _ in items[:PARTS]]
        for worker in as_completed(workers):
            worker.result()
    return [results[position] for position in range(len(items))]


def _put(
    transport: Transport,
    digest: str,
    size: int,
    chunks: Callable[[int], Iterator[bytes]],
    name: str | None,
    is_private: bool,
) -> str:
    query = {"private": "true"} if is_private else {}
    common = {"Content-Disposition": f"attachment; filename*=UTF-8''{quote(name, safe='')}"} if name else {}
    sent: dict[int, int] = {}  # by the start of the part
    split: bool | None = None

    def put(node: str, headers: dict[str, str], offset: int, length: int, body: Iterator[bytes] | None = None) -> None:
        headers = (
            common | headers | {"Upload-Offset": str(offset), "Content-Length": str(length), "Forge-Implicit": "1"}
        )
        transport.send(node, "PUT", f"/v1/blobs/{digest}", query=query, body=body, headers=headers, stored_bytes=size)

    def ask(node: str, headers: dict[str, str], length: int) -> int | None:
        """Ask the node how much it has. Return the offset to resume from, or None if the upload is complete."""
        try:
            put(node, headers, length, 0)
        except ForgeError as error:
            if error.code != "offset_mismatch":
                raise
            return offset if (offset := int(error.problem["upload_offset"])) < length else 0
        return None

    def body(start: int, offset: int, length: int) -> Iterator[bytes]:
        for chunk in chunks(start + offset):
            check_wanted()
            yield chunk[: length - offset]
            sent[start] = offset = min(length, offset + len(chunk))
            if not split:
                bar.show(offset, size)
            if offset == length:
                return

    def send_part(node: str, part: int) -> None:
        start = size * part // PARTS
        headers = {"Forge-Part": str(part), "Forge-Size": str(size)}
        length = size * (part + 1) // PARTS - start
        if (offset := ask(node, headers, length)) is not None:
            put(node, headers, offset, length - offset, body(start, offset, length))

    def attempt(node: str) -> None:
        nonlocal split
        if not split:
            if (offset := ask(node, {}, size) if size >= PROBE_BYTES_MIN else 0) is None:
                return
            split = split is None and offset == 0 and size >= SPLIT_BYTES_MIN and transport.is_far()
            if not split:
                return put(node, {}, offset, size - offset, body(0, offset, size))
        parts = [threads.start(send_part, node, part) for part in range(PARTS)]
        while wait(parts, timeout=0.2).not_done:
            bar.show(sum(sent.values()), size)
        try:
            for part in parts:
                part.result()
            put(node, {"Forge-Join": str(PARTS), "Forge-Size": str(size)}, 0, 0)
        except ForgeError as error:
            # These errors may be due to splitting: parts take extra space, and the node may have discarded one.
            if error.code not in ("digest_mismatch", "quota_exceeded"):
                raise
            split = False
            attempt(node)

    with Bar(f"Uploading {name or 'data'}", unit="B") as bar, Threads() as threads:
        transport.retrying(attempt, progress=lambda: sum(sent.values()))
    return digest


def read(transport: Transport, path: str, digest: str) -> io.BytesIO:
    """Download the file at a REST path into memory."""
    file = io.BytesIO()
    _get(transport, path, digest, file)
    file.seek(0)
    return file


def read_range(transport: Transport, path: str, start: int, end: int) -> bytes:
    """Download a part of the file at a REST path, which the caller has to verify."""
    chunks: list[bytes] = []
    _receive(transport, path, start, end, chunks.append)
    return b"".join(chunks)


def read_blob(transport: Transport, digest: str) -> io.BytesIO:
    """Download a blob into memory."""
    return read(transport, f"/v1/blobs/{digest}", digest)


def save(transport: Transport, path: str, digest: str, target: Path, contents: bytes | None = None) -> None:
    """Download a REST path to a file, which appears once it is complete. The next call resumes an interrupted one.

    If `contents` match the digest, they are used instead.
    """
    partial = target.with_name(f".{os.urandom(8).hex()}.part")
    kept = target.with_name(f".{digest[-16:]}.part")
    # The download is never open to more users than the file that it replaces.
    partial.touch(target.stat().st_mode & 0o666 | 0o600 if target.is_file() else 0o666, exist_ok=False)
    try:
        # Resume only from this user's own file, because another user can predict its name.
        with suppress(FileNotFoundError):
            if kept.lstat().st_uid == partial.stat().st_uid and kept.is_file() and not kept.is_symlink():
                kept.replace(partial)
        with partial.open("r+b") as file:
            if contents is not None and digest_of(contents) == digest:
                file.truncate(file.write(contents))
            else:
                _get(transport, path, digest, file)
        partial.replace(target)
    except (KeyboardInterrupt, TimeoutError, UnavailableError):
        with suppress(OSError):
            partial.replace(kept)
        raise
    finally:
        partial.unlink(missing_ok=True)


def _get(transport: Transport, path: str, digest: str, file: BinaryIO) -> None:
    is_resumed = file.seek(0, os.SEEK_END) > 0
    if _try_get(transport, path, file) == digest:
        return
    file.truncate(0)
    # After a digest mismatch, try once more from the hub, which verifies and repairs what it serves.
    if not (transport.avoid_store() or is_resumed) or _try_get(transport, path, file) != digest:
        raise ForgeError(f"checksum mismatch in the download of {digest}", "digest_mismatch")


def _try_get(transport: Transport, path: str, file: BinaryIO) -> str:
    """Append what `file` lacks, and return the digest of all of it."""
    hasher = blake3()
    size = 0
    file.seek(0)
    while present := file.read(CHUNK_BYTES):
        hasher.update(present)

    def write(chunk: Buffer) -> None:
        file.write(chunk)
        hasher.update(chunk)
        bar.show(file.tell(), max(size, file.tell()))

    def write_piece(download: Future[mmap.mmap]) -> None:
        with download.result() as piece, memoryview(piece)[: piece.tell()] as received:
            write(received)

    with Bar("Downloading", unit="B") as bar, Threads() as threads:
        size = _receive(transport, path, file.tell(), file.tell() + PIECE_BYTES_MIN, write)
        if not transport.is_far() or size == _END:
            _receive(transport, path, file.tell(), size, write)
        else:
            step = min(max(size // DOWNLOAD_CONNECTIONS_MAX, PIECE_BYTES_MIN), PIECE_BYTES_MAX)
            pieces: deque[Future[mmap.mmap]] = deque()
            for start in range(file.tell(), size, step):
                if len(pieces) == DOWNLOAD_CONNECTIONS_MAX:
                    write_piece(pieces.popleft())
                pieces.append(threads.start(_read_piece, transport, path, start, start + step))
            while pieces:
                write_piece(pieces.popleft())
    return f"blake3:{hasher.hexdigest()}"


def _read_piece(transport: Transport, path: str, start: int, end: int) -> mmap.mmap:
    """Download a part of a file into a memory map, whose position is then the end of the data.

    Closing a map returns its memory to the system. `malloc` would keep the freed pieces for each thread, which nearly
    doubles the peak of a download into memory.
    """
    piece = mmap.mmap(-1, end - start, flags=mmap.MAP_PRIVATE)
    _receive(transport, path, start, end, piece.write)
    return piece


def _receive(transport: Transport, path: str, at: int, end: int, write: Callable[[bytes], object]) -> int:
    """Pass a range of a file to `write`. Return the size of the file, or `_END` if that is not known."""
    size = _END

    def copy(response: BaseHTTPResponse) -> None:
        nonlocal at, size
        try:
            if response.status == 416:
                size = at
                return
            # A proxy may ignore the range.
            position = at if response.status == 206 else 0
            size = int(response.headers["Content-Range"].rpartition("/")[2]) if response.status == 206 else _END
            for chunk in response.stream(CHUNK_BYTES):
                check_wanted()
                if position >= end:
                    return
                write(wanted := chunk[at - position : end - position])
                at, position = at + len(wanted), position + len(chunk)
            size = min(size, _END if response.status == 206 else position)
            if at < min(end, size):
                raise ProtocolError("the response ended early")
        finally:
            response.close()

    def attempt(node: str) -> None:
        while at < min(end, size):
            check_wanted()
            headers = {"Range": f"bytes={at}-{end - 1}"}
            direct = transport.accepts_store()
            own = headers | {"Forge-Direct": str(int(direct))}
            accept = (307, 416) if direct else (416,)
            response = transport.send(node, "GET", path, headers=own, stream=True, accept=accept)
            if response.status != 307:
                return copy(response)
            response.drain_conn()
            try:
                copy(transport.get_from_store(response.headers["Location"], headers))
            except HTTPError:
                transport.avoid_store()

    transport.retrying(attempt, progress=lambda: at)
    return size
