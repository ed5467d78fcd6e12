"""Saves what tasks have changed in their working directory.

The hub decides whatever needs no local file. This adds the rest, as the CLI does; `test_paths.py` compares them.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
from collections.abc import Container
from pathlib import Path
from typing import Any, NamedTuple

from ..display._screen import plain
from ..errors import ConflictError, ForgeError, warn
from ..transport._transport import Transport
from . import _backups, _saving
from ._private import GENERATED, NAMED_MAX, is_generated, quote, well_known
from ._saving import Entry, parents

UNLISTED = "a task has deleted more files than its agent could report, so some of them are still here"


class Changes(NamedTuple):
    """The response of ``GET /v1/jobs/{id}/changes``."""

    files: list[Entry]
    deleted: list[str]
    #: The files and folders that were sent and that tasks have deleted.
    removed: list[Entry]
    has_unlisted_deletions: bool
    is_own: bool
    #: The paths that the job was sent, with their folders. Only links need them.
    sent: set[str]


def read(transport: Transport, job_path: str, *settings: str) -> Changes:
    """Return the changes of a job's tasks. The `settings` of the hub's rule are ``declared`` and ``strict``."""
    files = []
    first: dict[str, Any] = {}
    page: dict[str, Any] = {"next_task": 0}
    while page["next_task"] is not None:
        query = {"first_task": str(page["next_task"])} | dict.fromkeys(settings, "true")
        page = transport.json("GET", f"{job_path}/changes", query=query)
        first = first or page
        for task, outputs in itertools.groupby(page["files"], lambda entry: entry["task"]):
            files += _saving.located(job_path, task, list(outputs))
    if page["lost_tasks"]:
        raise ForgeError(f"the cluster has lost the files of task {page['lost_tasks'][0]}", "blob_lost")
    sent: set[str] = set()
    if page["own"] and any(entry["type"] == "link" for entry in files):
        for entry in transport.json("GET", f"{job_path}/inputs")["files"]:
            sent.update([entry["path"], *parents(entry["path"])])
    is_incomplete = first.get("has_unlisted_deletions", False)
    return Changes(files, first["deleted"], first.get("removed", []), is_incomplete, page["own"], sent)


def save(transport: Transport, folder: Path, changes: Changes) -> None:
    """Save each change where the hub says or, if that place is taken, in its task's folder."""
    is_empty = not (folder.is_dir() and any(folder.iterdir()))
    allows_hidden = is_empty or (changes.is_own and folder.resolve() != Path(os.path.expanduser("~")).resolve())
    remove(folder, [entry for entry in changes.removed if not check(folder, entry, allows_hidden)], folder)
    deleted = {*changes.deleted, *(entry["path"] for entry in changes.removed)}
    kept = [path for path in deleted if (folder / path).is_symlink() or (folder / path).is_file()]
    folders = {parent for entry in changes.files for parent in parents(entry["saved_path"])}
    protected = set()
    placed: dict[str, Entry] = {}
    displaced = []
    blocked = []
    for entry in changes.files:
        if refusal := check(folder, entry, allows_hidden):
            protected.add(f"`{refusal[0]}` ({refusal[1]})")
            continue
        path = entry["saved_path"]
        if not (is_free := has_room(folder, path, entry)):
            path = f"{entry['task_folder']}/{entry['path']}"
            displaced.append(path)
        if (is_free or has_room(folder, path, entry)) and not _collides(path, entry, placed, folders):
            placed[path] = entry
            folders.update(parents(path))
        else:
            blocked.append(path)
    _retarget_links(placed)
    exposing = {path for path, entry in placed.items() if exposes_unsent_files(folder, path, entry, changes.sent)}
    placed = {path: entry for path, entry in placed.items() if path not in exposing}
    _saving.write(transport, folder, placed, changes.sent).print()

    if kept:
        warn(f"deleted by the job, but kept here: {quote(kept)}")
    if differing := {entry["path"] for entry in placed.values() if entry["saved_path"] != entry["path"]}:
        print(plain(f"Several tasks changed {quote(differing)}; each version is in its task's folder"), file=sys.stderr)
    if protected:
        warn(f"not saving {', '.join(sorted(protected)[:NAMED_MAX])}; to save one, name it as an output")
    if exposing:
        warn(f"not saving links to files that were not sent: {quote(exposing)}")
    if blocked:
        detail = f"cannot save {quote(blocked)} in {folder}, where that path already exists with different contents"
        raise ConflictError(detail, "conflict", ["save the job to an empty folder"])
    if displaced:
        problem = "keeping local files that were not sent or have changed since, or are write-protected"
        warn(f"{problem}; the job's versions are saved as {quote(displaced)}")
    if changes.has_unlisted_deletions:
        raise ConflictError(
            UNLISTED, "conflict", ["delete those files here too; if the agent has release 0.4, upgrade it"]
        )


def remove(folder: Path, deleted: list[Entry], root: Path) -> None:
    """Move the unchanged files that tasks have deleted into the backups of `root`, and remove their empty folders."""
    backups = []
    # In reverse order, a folder follows its contents.
    for entry in reversed(deleted):
        target = folder / entry["path"]
        has_link = any((folder / path).is_symlink() for path in parents(entry["path"]))
        if has_link or target.is_symlink() != (entry["type"] == "link") or not _saving.has(target, entry):
            continue
        if entry["type"] == "folder":
            with contextlib.suppress(OSError):
                target.rmdir()
        elif not _backups.is_write_protected(target):
            backups.append(_backups.move_aside(root, target))
    if backups:
        print(plain(f"Deleted by the job, and moved to {quote(backups)}"), file=sys.stderr)


def check(folder: Path, entry: Entry, allows_hidden: bool) -> tuple[str, str] | None:
    """Return the part of a change's path that the user would have had to name as an output, and why."""
    path = entry["path"]
    if entry["refusal"]:
        return entry["refusal"]["path"], entry["refusal"]["reason"]
    for part in (part for part in (path, *parents(path)) if len(part) > len(entry["named"])):
        # A link can stand in for a folder such as `.ssh`.
        local = folder.absolute() / part
        if "credentials" in (well_known(local), well_known(local, is_folder=True)):
            return part, "credentials"
        # Python runs even a new file in an environment, where version control would not show it.
        if is_generated(local):
            return part, GENERATED
    if entry["guarded"] and (folder / path).is_file() and not _saving.has(folder / path, entry):
        return path, "it would replace your code"
    if path.startswith(".") and not allows_hidden and not entry["declared"]:
        return path.partition("/")[0], "hidden"
    return None


def has_room(folder: Path, path: str, entry: Entry) -> bool:
    """Return whether a path is free for a change, or holds something that it may replace."""
    if any((folder / parent).is_symlink() or (folder / parent).is_file() for parent in parents(path)):
        return False
    target = folder / path
    if not os.path.lexists(target):
        return True
    kind = "link" if target.is_symlink() else "folder" if target.is_dir() else "file"
    if "folder" in (kind, entry["type"]):
        return bool(kind == entry["type"])
    if _backups.is_write_protected(target):
        return _saving.has(target, entry)
    versions = [version for version in entry["replaces"] if version["path"] == path]
    if entry["declared"] and kind == "file" and not versions:
        return True
    return any(version["type"] == kind and _saving.has(target, version) for version in (*versions, entry))


def exposes_unsent_files(folder: Path, path: str, entry: Entry, sent: Container[str]) -> bool:
    """Return whether a change is a new link through which a later job could be sent what this one was not."""
    if entry["type"] != "link" or _saving.has(folder / path, entry):
        return False
    target = folder / _saving.target_of(path, entry)
    return any(inner.relative_to(folder).as_posix() not in sent for inner in target.rglob("*"))


def _retarget_links(placed: dict[str, Entry]) -> None:
    """Keep a task's links leading to their targets if only one of the two has gone into the task's folder."""
    places = {(entry["task"], entry["path"]): path for path, entry in placed.items()}
    for path, link in placed.items():
        if link["type"] == "link":
            target = _saving.target_of(link["path"], link)
            target = places.get((link["task"], target), target)
            if _saving.target_of(path, link) != target:
                placed[path] = {**link, "target": "../" * path.count("/") + target}


def _collides(path: str, entry: Entry, placed: dict[str, Entry], folders: set[str]) -> bool:
    """Return whether another output is in the way of an entry."""
    if any(placed[parent]["type"] != "folder" for parent in parents(path) if parent in placed):
        return True
    if path in folders:
        return bool(entry["type"] != "folder")
    return any(placed.get(path, entry)[field] != entry[field] for field in ("digest", "target", "executable"))
