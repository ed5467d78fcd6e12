"""Saves what tasks have changed in their working directory. The CLI has the same rule; see `test_paths.py`."""

from __future__ import annotations

import os
import posixpath
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ..display._screen import plain
from ..errors import ConflictError, NotFoundError, warn
from ..transport._transport import Transport
from . import _blobs, _saving
from ._private import IGNORE_FILE, NAMED_MAX, well_known
from ._saving import Entry, parents
from ._workdir import is_generated

#: Maximum number of earlier jobs whose partial files a retry replaces.
RETRIED_JOBS_MAX = 20

#: How the names of a user's scripts end, in lower case. `.gitignore` decides what a project sends.
CODE_ENDINGS = (
    ".bash",
    ".gitignore",
    ".jl",
    ".pl",
    ".py",
    ".r",
    ".rprofile",
    ".sbatch",
    ".sh",
    ".smk",
    "makefile",
    "snakefile",
)


class Change(NamedTuple):
    """One task's version of a path."""

    #: The task's folder, such as ``n-1``.
    task_folder: str
    #: The output, whose ``saved_path`` is where it goes unless there is a conflict.
    entry: Entry


def read(transport: Transport, job_path: str, folder: Path) -> tuple[list[Change], dict[str, Entry]]:
    """Return the changes of a job's tasks, and the entries that were sent, by path. Print what tasks have deleted."""
    rows = []
    deleted: set[str] = set()
    for row in transport.items(f"{job_path}/tasks"):
        deleted.update(row.get("deleted", ()))
        if row["output_count"]:
            rows.append(row)
    if deleted:
        print(plain(f"Deleted by tasks, and kept here: {_quote(deleted)}"), file=sys.stderr)
    if not rows:
        return [], {}
    sent = {entry["path"]: entry for entry in transport.json("GET", f"{job_path}/inputs")["files"]}
    outputs = _blobs.in_parallel(lambda row: _saving.outputs_of(transport, job_path, row["task"]), rows)
    changes = []
    for row, entries in zip(rows, outputs, strict=True):
        changes += [Change(row["folder"], entry) for entry in entries]
    # An earlier job may have been deleted.
    with suppress(NotFoundError):
        for task_folder, entry in _partial_files(transport, job_path):
            for path in (entry["saved_path"], f"{task_folder}/{entry['path']}"):
                if _saving.has(folder / path, entry):
                    sent[path] = entry
    return changes, sent


def _partial_files(transport: Transport, job_path: str) -> Iterator[Change]:
    """Yield what failed tasks wrote in the jobs that this one retries. It counts as sent, so that it is replaced."""
    for _ in range(RETRIED_JOBS_MAX):
        retried = transport.json("GET", job_path).get("labels", {}).get("retry-of")
        if not retried:
            return
        job_path = f"{posixpath.dirname(job_path)}/{retried}"
        for row in transport.items(f"{job_path}/tasks"):
            if row["state"] == "failed" and row["output_count"] and row.get("folder"):
                for entry in _saving.outputs_of(transport, job_path, row["task"]):
                    yield Change(row["folder"], entry)


def save(
    transport: Transport,
    folder: Path,
    changes: Iterable[Change],
    sent: Mapping[str, Entry] | None,
    declared: Sequence[str],
) -> None:
    """Save each path on which the tasks agree, and put the versions of the others into their tasks' folders.

    A local file is replaced only if it is as it was `sent`, or if it was not sent and is `declared` as an output.
    For a colleague's job, `sent` is None: it replaces nothing, and creates hidden names only in an empty folder.
    """
    versions: dict[str, list[Change]] = defaultdict(list)
    protected = set()
    is_empty = not (folder.is_dir() and any(folder.iterdir()))
    allows_hidden = is_empty or (sent is not None and folder.resolve() != Path(os.path.expanduser("~")).resolve())
    sent = sent or {}
    for change in changes:
        path = change.entry["saved_path"]
        if part := _protected_part(folder, change.entry, declared, allows_hidden):
            protected.add(part)
        else:
            versions[path].append(change)
    if protected:
        warn(f"not saving {', '.join(sorted(protected)[:NAMED_MAX])}; to save one, name it as an output")
    folders = {parent for path in versions for parent in parents(path)}
    differing = {path for path, each in versions.items() if _differ(each, is_folder=path in folders)}
    placed: dict[str, Entry] = {}
    diverted = []
    kept = []
    for path, each in versions.items():
        if not differing.isdisjoint([path, *parents(path)]):
            diverted += each
        elif _is_free(folder, path, each[0].entry, sent.get(path), declared):
            placed[path] = each[0].entry
        else:
            kept.append(path)
            diverted += each
    refused = []
    for task_folder, entry in diverted:
        path = f"{task_folder}/{entry['path']}"
        if _is_free(folder, path, entry, sent.get(path), declared) and not _collides(path, entry, placed, folders):
            placed[path] = entry
        else:
            refused.append(path)
    _retarget_links(placed, diverted)
    _drop_exposing_links(folder, placed, sent)
    _saving.write(transport, folder, placed, sent)
    if differing:
        print(plain(f"Tasks differ on {_quote(differing)}, so each version is in its task's folder"), file=sys.stderr)
    if refused:
        detail = f"cannot save {_quote(refused)} in {folder}, which has other contents there"
        raise ConflictError(detail, "conflict", ["save the job to an empty folder"])
    if kept:
        problem = f"not replacing {_quote(kept)}, which was not sent or has changed since"
        warn(f"{problem}; each task's version is in its folder, such as `{versions[kept[0]][0].task_folder}`")


def _retarget_links(placed: dict[str, Entry], diverted: list[Change]) -> None:
    """Keep a task's links leading to their targets if only one of the two has gone into the task's folder."""
    moved = {(entry["bundle"], entry["path"]): f"{task_folder}/{entry['path']}" for task_folder, entry in diverted}
    for path, link in placed.items():
        if link["type"] == "link" and link["saved_path"] == link["path"]:
            target = posixpath.normpath(posixpath.join(posixpath.dirname(link["path"]), link["target"]))
            target = moved.get((link["bundle"], target), target)
            if posixpath.normpath(posixpath.join(posixpath.dirname(path), link["target"])) != target:
                placed[path] = {**link, "target": "../" * path.count("/") + target}


def _drop_exposing_links(folder: Path, placed: dict[str, Entry], sent: Iterable[str]) -> None:
    """Remove each new link through which a later job could be sent what this one was not."""
    known = {each for path in sent for each in (path, *parents(path))}
    exposing = []
    for path, link in list(placed.items()):
        if link["type"] == "link" and not _saving.has(folder / path, link):
            target = posixpath.normpath(posixpath.join(posixpath.dirname(path), link["target"]))
            if has_unsent_files(folder, target, known):
                exposing.append(path)
                del placed[path]
    if exposing:
        warn(f"not saving links to files that were not sent: {_quote(exposing)}")


def has_unsent_files(folder: Path, path: str, sent: set[str]) -> bool:
    try:
        contents = [f"{path}/{entry.name}" for entry in (folder / path).iterdir()]
    except OSError:
        return False
    return any(inner not in sent or has_unsent_files(folder, inner, sent) for inner in contents)


def _protected_part(folder: Path, entry: Entry, declared: Sequence[str], allows_hidden: bool) -> str | None:
    """Describe the part of a path that the user would have had to name as an output."""
    path = entry["saved_path"]
    if part := _saving.version_control_part(folder, path, declared):
        return part
    named = ["/".join(parts) for parts in _saving.patterns_for(path, declared)]
    for step in (path, *parents(path)):
        # A link can stand in for a folder such as `.ssh`.
        local = folder.absolute() / step
        holds_credentials = "credentials" in (well_known(local), well_known(local, is_folder=True))
        if holds_credentials and not any(pattern.startswith(step) for pattern in named):
            return f"`{step}` (credentials)"
        # Python runs even a new file in an environment, where version control would not show it.
        if is_generated(local) and not any(pattern.startswith(step) for pattern in named):
            return f"`{step}` (environment or cache)"
    if posixpath.basename(path).lower() == IGNORE_FILE and path not in named:
        return f"`{path}` (it decides what is sent)"
    is_code = path.lower().endswith(CODE_ENDINGS) and (folder / path).is_file()
    if is_code and path not in named and not _saving.has(folder / path, entry):
        return f"`{path}` (it would replace your code)"
    if path.startswith(".") and not allows_hidden and not any(pattern.startswith(".") for pattern in named):
        return f"`{path.partition('/')[0]}` (hidden)"
    return None


def _contents(entry: Entry) -> object:
    return entry["type"], entry["digest"], entry["target"], entry["executable"]


def _differ(versions: list[Change], is_folder: bool) -> bool:
    """Return whether tasks disagree about a path. It `is_folder` if one of them has a file below it."""
    first = versions[0].entry
    if is_folder and first["type"] != "folder":
        return True
    return any(_contents(entry) != _contents(first) for _, entry in versions)


def _collides(path: str, entry: Entry, placed: Mapping[str, Entry], folders: set[str]) -> bool:
    """Return whether another output is in the way of an entry."""
    if any(placed[parent]["type"] != "folder" for parent in parents(path) if parent in placed):
        return True
    if path in folders:
        return bool(entry["type"] != "folder")
    return _contents(placed.get(path, entry)) != _contents(entry)


def _is_free(folder: Path, path: str, entry: Entry, sent: Entry | None, declared: Sequence[str]) -> bool:
    """Return whether saving an entry loses nothing but what was sent, or an earlier version of a declared output."""
    for parent in parents(path):
        if (folder / parent).is_symlink() or (folder / parent).is_file():
            return False
    target = folder / path
    if target.is_symlink() and entry["type"] == "file":
        # The file behind a link may be outside the folder, even if it has the same contents.
        return sent is not None and sent["type"] == "link" and _saving.has(target, sent)
    if not os.path.lexists(target) or _saving.has(target, entry):
        return True
    if sent is None:
        is_file = target.is_file() and not target.is_symlink()
        return is_file and entry["type"] != "folder" and _saving.is_declared(entry["path"], declared)
    if "folder" in (sent["type"], entry["type"]):
        return False
    return target.is_symlink() == (sent["type"] == "link") and _saving.has(target, sent)


def _quote(paths: Iterable[str]) -> str:
    names = [f"`{path}`" for path in sorted(paths)]
    return ", ".join(names[:NAMED_MAX]) + (" and more" if len(names) > NAMED_MAX else "")
