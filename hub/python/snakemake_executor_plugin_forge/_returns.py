"""Applies the strict form of the rule for saving to a task's changes, each of which may belong anywhere."""

import os
import threading
from pathlib import Path

from forge_hub.files import _changes, _saving
from forge_hub.files._saving import Entry, parents
from forge_hub.transport._transport import Transport

from ._folder import Folder, is_private
from ._layout import is_within, is_within_any

#: Held from the check of a job's changes to their end, so that two jobs cannot both replace one version of a file.
_LOCK = threading.Lock()
_ROOT = Path("/")


def save(hub: Transport, changes: dict[str, Entry], folder: Folder, sent: set[str], products: set[str]) -> list[str]:
    """Save changes by their absolute paths, and describe any that are refused. Only products are kept then."""
    # All places are resolved first, so that nothing is written through a link that the task has returned.
    placed = {path: _at(_resolve(path), entry) for path, entry in changes.items()}
    own = [path for path, entry in placed.items() if is_within_any(path, products) and entry["type"] != "link"]
    _write(hub, [placed.pop(path) for path in own], set())._replace(code=set(), replaced=set()).print()
    known = set()
    if any(entry["type"] == "link" for entry in placed.values()):
        known = {_resolve(path) for path in (*sent, *changes)}
        known |= {
            parent for path in known for parent in parents(path) if folder.contains(os.path.dirname(f"/{parent}"))
        }
        targets = (entry["target"] for entry in changes.values() if entry["type"] == "link")
        known |= {_resolve(target) for target in targets if is_within_any(target, products)}
    refused = {}
    with _LOCK:
        for path, entry in list(placed.items()):
            if entry["type"] == "link" and _saving.target_of(entry["path"], entry) not in known:
                refused[path] = "a link to something that was not sent to the job"
            elif changes[path]["target"] not in sent and _changes.exposes_unsent_files(
                _ROOT, entry["path"], entry, known
            ):
                refused[path] = "a link to a folder with files that were not sent to the job"
            elif is_within_any(path, products):
                continue
            elif _saving.has(Path(path), entry) and all(_saving.has(Path(path), old) for old in entry["replaces"]):
                del placed[path]
            elif reason := _refusal(path, entry, folder):
                refused[path] = reason
        if not refused:
            _write(hub, list(placed.values()), known).print()
    return [f"{os.path.relpath(path)!r} ({reason})" for path, reason in sorted(refused.items())]


def remove(deleted: dict[str, Entry], folder: Folder, products: set[str]) -> None:
    """Move aside the files that a job has deleted, which are given by their absolute paths."""
    allowed = (
        path for path in deleted if is_within_any(path, products) or (folder.contains(path) and not is_private(path))
    )
    with _LOCK:
        _changes.remove(_ROOT, [_at(_resolve(path), deleted[path]) for path in allowed], Path.cwd())


def _resolve(path: str) -> str:
    """Return a path relative to `_ROOT`, without the user's links among its folders."""
    return os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path)).lstrip("/")


def _at(place: str, entry: Entry) -> Entry:
    target = entry["target"] and os.path.relpath(_resolve(entry["target"]), os.path.dirname(place))
    replaces = [version | {"path": place} for version in entry["replaces"] if version["path"] == entry["path"]]
    # Files get the current time, because the agent's clock may be behind.
    return {**entry, "path": place, "target": target, "replaces": replaces, "mtime_ns": None}


def _refusal(path: str, entry: Entry, folder: Folder) -> str | None:
    if not folder.contains(path):
        return "outside the workflow's folder"
    if is_private(path) or (os.path.exists(path) and not os.access(path, os.W_OK)):
        return "private or write-protected"
    for spelling in (path, os.path.realpath(path)):
        for root in (root for root in folder.roots if is_within(spelling, root)):
            inside = {**entry, "path": os.path.relpath(spelling, root)}
            inside["guarded"] |= spelling in folder.sources
            if refusal := _changes.check(Path(root), inside, allows_hidden=False):
                return refusal[1]
    # Two jobs that append the same line have still lost one of them.
    is_repeated = _saving.has(Path(path), entry)
    return (
        None
        if _changes.has_room(_ROOT, entry["path"], entry) and not is_repeated
        else "it was not sent, or has changed since"
    )


def _write(hub: Transport, entries: list[Entry], known: set[str]) -> _saving.Summary:
    summary = _saving.write(hub, _ROOT, {entry["path"]: entry for entry in entries}, known, Path.cwd())
    return _saving.Summary(*({os.path.relpath(_ROOT / path) for path in paths} for paths in summary))
