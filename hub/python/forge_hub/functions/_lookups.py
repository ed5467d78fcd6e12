"""Notices when a call looks for a file that the client has, but has not sent. It travels like `_remote`.

A worker knows only checksums of those paths, because colleagues can read a job. Python has no audit event for `stat`,
or for what compiled code opens.
"""

from __future__ import annotations

import contextlib
import functools
import os
import posixpath
import sys
import zlib
from collections.abc import Iterable
from typing import Any

#: Maximum number of paths that a job watches for, so that their checksums fit into its spec.
PATHS_MAX = 500
_EVENTS = frozenset({"open", "os.listdir", "os.scandir", "glob.glob", "pathlib.Path.glob", "pathlib.Path.rglob"})

#: The first path of this kind that the current call has looked for.
missed: str | None = None
_checksums: set[int] = set()
_work = ""


def describe(paths: list[str]) -> list[int]:
    """Return the checksums of some paths in a worker's directory, and of the patterns such as `*.csv` for them."""
    watched = set()
    for path in paths[:PATHS_MAX]:
        watched.add(path)
        if suffix := posixpath.splitext(path)[1]:
            watched.add(posixpath.join(posixpath.dirname(path), f"*{suffix}"))
    return sorted(map(_checksum, watched))


def watch(work: str, checksums: Iterable[int]) -> None:
    """Watch for the paths that `describe` was given, in place of any earlier ones."""
    global _work, _checksums
    _work = f"{work}/"
    _checksums = set(checksums)
    if _checksums:
        _add_hook()


@functools.cache
def _add_hook() -> None:
    sys.addaudithook(_audit)


def _checksum(path: str) -> int:
    return zlib.crc32(path.encode(errors="replace"))


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    global missed
    if event not in _EVENTS or missed or (event == "open" and arguments[2] & os.O_CREAT):
        return
    # An argument may be a file descriptor or invalid, and an exception here would fail the call.
    with contextlib.suppress(TypeError, ValueError, OSError):
        given = os.fsdecode(os.path.join(*arguments) if event.startswith("pathlib") else arguments[0])
        path = os.path.abspath(given)
        while path.startswith(_work):
            if _checksum(path.removeprefix(_work)) in _checksums and not os.path.lexists(path):
                missed = given.removeprefix(f"{_work}.forge/client-files")
                return
            path = os.path.dirname(path)
