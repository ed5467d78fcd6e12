"""Fails a call that opens a file which was not sent. It travels with each job, as the module `forge_unsent`.

Opening a placeholder is an error already, but `configparser.read` and its like swallow that error, and the call would
go on without its settings. So an audit hook notes the attempt, and the call fails when it ends.
"""

from __future__ import annotations

import errno
import mmap
import os
import stat
import sys
from typing import Any

__tracebackhide__ = True

#: How the client recognises the error, which needs no further hint.
PROBLEM = "was not sent with the call"
PATH_BYTES_MAX = 4096

#: The path of the first placeholder that was opened, followed by zeros. Processes that a call forks share this memory.
_opened = mmap.mmap(-1, PATH_BYTES_MAX)


def watch(places: dict[str, str], client_place: str) -> None:
    """Start noting placeholders. `places` has the place of each folder that may hold some, by its real path here."""

    def note(event: str, arguments: tuple[Any, ...]) -> None:
        # These events start with a path. A placeholder may stand for a folder that has too many entries to list.
        if event not in {"open", "os.listdir", "os.scandir", "sqlite3.connect"}:
            return
        if _opened[0] or not _is_placeholder(arguments[0]):
            return
        # A call may write over a placeholder, and a traceback or a warning can do without its line of source.
        if event == "open" and (arguments[2] & os.O_TRUNC or sys._getframe(1).f_globals.get("__name__") == "tokenize"):
            return
        path = os.path.realpath(os.fsdecode(arguments[0]))
        for folder, place in places.items():
            if path.startswith(f"{folder}/"):
                name = os.path.relpath(f"/{place}{path.removeprefix(folder)}", f"/{client_place}")
                _opened[:] = os.fsencode(name).ljust(PATH_BYTES_MAX, b"\0")
                return

    sys.addaudithook(note)


def _is_placeholder(path: Any) -> bool:
    """Return whether a path leads to a file that its owner may not read or, for root, to a link to itself."""
    try:
        return not os.stat(os.fspath(path)).st_mode & stat.S_IRUSR
    except (OSError, TypeError, ValueError) as error:
        return isinstance(error, OSError) and error.errno == errno.ELOOP


def check_worker(work: str) -> None:
    """Refuse a call if an earlier one has opened a placeholder, since a module or a cache may keep what came of it."""
    if _opened[0]:
        # For this error within its own folders, the agent runs the call on a new worker.
        raise FileExistsError(errno.EEXIST, "an earlier call has missed a file, so this worker is replaced", work)


def check_call() -> None:
    """Raise `PermissionError` if the call that has just ended has opened a placeholder."""
    if _opened[0]:
        path = os.fsdecode(_opened[:].rstrip(b"\0"))
        raise PermissionError(errno.EACCES, f"`{path}` {PROBLEM}; add it to `hub.options(inputs=[{path!r}])`")
