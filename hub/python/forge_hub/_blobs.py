"""Uploads and downloads that resume after an interruption and are verified against their BLAKE3 digest.

Every upload belongs to the jobs that use it, and is deleted with the last of them.
"""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO
from urllib.parse import quote

from blake3 import blake3

from ._progress import Bar
from ._transport import Transport
from .errors import ForgeError, InvalidRequestError

Buffer = bytes | bytearray | memoryview

CHUNK_BYTES = 1 << 20
#: A smaller blob is sent without asking first whether the hub has it.
PROBE_BYTES_MIN = 64 << 10


def digest_of(*parts: Buffer) -> str:
    """Return the digest of the concatenated parts, as ``blake3:…``."""
    hasher = blake3()
    for part in parts:
        hasher.update(memoryview(part).cast("B"))
    return f"blake3:{hasher.hexdigest()}"


def upload(transport: Transport, parts: Sequence[Buffer], name: str | None = None) -> str:
    """Upload the concatenation of contiguous buffers, unless the project has it already, and return its digest."""
    views = [memoryview(part).cast("B") for part in parts if len(part)]

    def chunks(skip: int) -> Iterator[bytes]:
        for view in views:
            for start in range(skip, len(view), CHUNK_BYTES):
                yield bytes(view[start : start + CHUNK_BYTES])
            skip = max(0, skip - len(view))

    return _put(transport, digest_of(*views), sum(map(len, views)), chunks, name)


def upload_file(transport: Transport, path: str | os.PathLike[str]) -> str:
    """Upload a file under its name, unless the project has it already, and return its digest."""
    path = Path(path).expanduser()
    with path.open("rb") as file:
        hasher = blake3()
        while chunk := file.read(CHUNK_BYTES):
            hasher.update(chunk)
        size = file.tell()

        def chunks(offset: int) -> Iterator[bytes]:
            while offset < size:
                try:
                    chunk = os.pread(file.fileno(), min(CHUNK_BYTES, size - offset), offset)
                except OSError as error:  # urllib3 would take it for a network error
                    raise ForgeError(f"could not read {path}: {error}") from error
                if not chunk:
                    raise InvalidRequestError(f"{path} changed during the upload")
                offset += len(chunk)
                yield chunk

        return _put(transport, f"blake3:{hasher.hexdigest()}", size, chunks, path.name)


def _put(
    transport: Transport, digest: str, size: int, chunks: Callable[[int], Iterator[bytes]], name: str | None
) -> str:
    path = f"/v1/blobs/{digest}"
    stored = 0

    def body(offset: int) -> Iterator[bytes]:
        for chunk in chunks(offset):
            yield chunk
            offset += len(chunk)
            bar.show(offset, size)

    def attempt(node: str) -> None:
        nonlocal stored
        headers = {"Content-Disposition": f"attachment; filename*=UTF-8''{quote(name, safe='')}"} if name else {}
        if size >= PROBE_BYTES_MIN:
            probe = transport.send(node, "HEAD", path, accept=(404,))
            # For a blob that the hub has, the empty request restarts its retention period.
            stored = int(probe.headers.get("Upload-Offset", 0)) if probe.status == 404 else size
        headers |= {"Upload-Offset": str(stored), "Content-Length": str(size - stored), "Forge-Implicit": "1"}
        transport.send(node, "PUT", path, body=body(stored), headers=headers)

    with Bar(f"Uploading {name or 'data'}", unit="B") as bar:
        transport.retrying(attempt, progress=lambda: stored)
    return digest


def read(transport: Transport, path: str, digest: str) -> io.BytesIO:
    """Download the file at a REST path into memory."""
    file = io.BytesIO()
    _get(transport, path, digest, file)
    file.seek(0)
    return file


def read_blob(transport: Transport, digest: str) -> io.BytesIO:
    """Download a blob into memory."""
    return read(transport, f"/v1/blobs/{digest}", digest)


def save_blob(transport: Transport, digest: str, target: Path) -> None:
    """Download a blob to a file, which appears only once it is complete."""
    partial = target.with_name(f".{os.urandom(8).hex()}.part")
    try:
        with partial.open("xb") as file:
            _get(transport, f"/v1/blobs/{digest}", digest, file)
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)


def _get(transport: Transport, path: str, digest: str, file: BinaryIO) -> None:
    hasher = blake3()

    def attempt(node: str) -> None:
        nonlocal hasher
        headers = {"Range": f"bytes={file.tell()}-"} if file.tell() else {}
        response = transport.send(node, "GET", path, headers=headers, stream=True)
        try:
            if response.status != 206:  # a proxy may ignore the range
                file.seek(0)
                hasher = blake3()
            size = file.tell() + int(response.headers.get("Content-Length", 0))
            for chunk in response.stream(CHUNK_BYTES):
                file.write(chunk)
                hasher.update(chunk)
                bar.show(file.tell(), size)
        finally:
            response.close()

    with Bar("Downloading", unit="B") as bar:
        transport.retrying(attempt, progress=file.tell)
    if digest != f"blake3:{hasher.hexdigest()}":
        raise ForgeError(f"checksum mismatch in the download of {digest}", "digest-mismatch")
