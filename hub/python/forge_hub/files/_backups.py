"""Keeps the user's files that saving would destroy. The CLI's `save/history.rs` explains the records of outputs."""

import contextlib
import itertools
import os
import shutil
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ..errors import ConflictError
from . import _blobs

FOLDER = ".forge-backup"
#: How much of a file of records is kept when another is added.
RECORDS_BYTES_MAX = 256 * 33
_RECORDS_LOCK = threading.Lock()


def make_room(root: Path, target: Path, entry: Mapping[str, Any]) -> list[str]:
    """Prepare `target` for an output, which is at ``entry["path"]``. Return the backup if one is needed."""
    new = entry["digest"] or entry["target"]
    old = os.readlink(target) if target.is_symlink() else _blobs.digest_of_file(target) if target.is_file() else None
    if old != new and is_write_protected(target):
        raise ConflictError(f"{target} is write-protected", "conflict", ["to replace it, make it writable"])
    sent = [each["digest"] or each["target"] for each in entry.get("replaces", ()) if each["path"] == entry["path"]]
    is_users = old is not None and not _is_recorded(target, old)
    # What a job makes of the user's file is not recorded, because it may still hold the user's data.
    if is_users and sent and old in (new, *sent):
        return []
    _is_recorded(target, new, adds=True)
    return [move_aside(root, target)] if is_users and old != new else []


def is_write_protected(path: Path) -> bool:
    """Return whether a path is a file that this user may not write to. Its mode counts for root too."""
    return path.is_file() and not path.is_symlink() and not (path.stat().st_mode & 0o200 and os.access(path, os.W_OK))


def move_aside(root: Path, target: Path) -> str:
    """Move a file or a link into the backup folder of `root`, under the first free number, and return where it is."""
    (backups := root / FOLDER).mkdir(exist_ok=True)
    # The tag keeps the folder out of uploads. It lacks the standard signature, so backup programs ignore it.
    for name, text in {"CACHEDIR.TAG": "", ".gitignore": "*\n"}.items():
        with contextlib.suppress(FileExistsError), (backups / name).open("x") as marker:
            marker.write(text)
    top = root if target.is_relative_to(root) else Path(target.anchor)
    path = target.relative_to(top)
    for folder in reversed(path.parents[:-1]):
        (backups / folder).mkdir((top / folder).stat().st_mode & 0o777 | 0o700, exist_ok=True)
    for number in itertools.count(1):
        with contextlib.suppress(FileExistsError):
            (backup := backups / f"{path}.~{number}~").touch(0o600, exist_ok=False)
            break
    return str(shutil.move(target, backup))


def _is_recorded(target: Path, version: str, adds: bool = False) -> bool:
    """Return whether a job has produced this version of a path. With `adds`, record that one has."""
    key = _blobs.digest_of(os.fsencode(f"{target.parent.resolve() / target.name}\n{version}"))[-64:]
    file = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "forge/saved", key[:3])
    record = f"{key[32:]}\n".encode()
    known = b""
    with _RECORDS_LOCK, contextlib.suppress(OSError):
        known = file.read_bytes() if file.exists() else b""
        if adds and record not in known:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(known[-RECORDS_BYTES_MAX:] + record)
    return record in known
