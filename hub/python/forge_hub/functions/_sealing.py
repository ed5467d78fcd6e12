"""Makes data as private as a job's `env`, by encrypting it with a key that travels there.

Colleagues can read a job's blobs. This module travels with each job, as `forge_sealing`, and a worker has only the
standard library, so the cipher is SIV (Rogaway and Shrimpton, 2006) with HMAC-SHA-256 and a SHAKE-256 key stream.
"""

from __future__ import annotations

import hashlib
import hmac
import os

KEY_VARIABLE = "PYTHON_FORGE_STATE_KEY"
#: All jobs of a process have one key, because only jobs with equal `env` share workers.
PROCESS_KEY = os.urandom(32).hex()
_TAG_BYTES = 32
_CHUNK_BYTES = 1 << 20


def private_hash(text: str) -> str:
    """Return a hash against which nobody else can check a guess."""
    return _tag(f"hash {PROCESS_KEY}", text.encode()).hex()[:24]


def seal(key: str, plain: bytes) -> bytes:
    tag = _tag(key, plain)
    return tag + _apply_stream(key, tag, plain)


def unseal(key: str, sealed: bytes) -> bytes:
    """Reverse `seal`. Raises `PermissionError` for any other key."""
    tag = sealed[:_TAG_BYTES]
    plain = _apply_stream(key, tag, sealed[_TAG_BYTES:])
    if not hmac.compare_digest(tag, _tag(key, plain)):
        raise PermissionError("only the job's owner can read its `sys.argv` and the variables of its modules")
    return plain


def _tag(key: str, plain: bytes) -> bytes:
    return hmac.digest(f"tag {key}".encode(), plain, "sha256")


def _apply_stream(key: str, tag: bytes, text: bytes) -> bytes:
    chunks = []
    for start in range(0, len(text), _CHUNK_BYTES):
        chunk = text[start : start + _CHUNK_BYTES]
        stream = hashlib.shake_256(f"stream {key} {tag.hex()} {start}".encode()).digest(len(chunk))
        mixed = int.from_bytes(chunk, "little") ^ int.from_bytes(stream, "little")
        chunks.append(mixed.to_bytes(len(chunk), "little"))
    return b"".join(chunks)
