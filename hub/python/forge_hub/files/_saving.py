"""Downloads the output files of calls and of the built-in kinds, without the `forge` program."""

from __future__ import annotations

import contextlib
import fnmatch
import itertools
import json
import os
import posixpath
import re
import sys
import time
import urllib.parse
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from email.message import Message
from email.utils import collapse_rfc2231_value
from pathlib import Path
from typing import Any, NamedTuple

from ..display._screen import plain
from ..errors import ConflictError, ForgeError, warn
from ..transport._transport import Transport
from . import _backups, _blobs
from ._private import NAMED_MAX, is_version_control, quote

#: An entry of a task's `outputs`, with the `url` of its contents, and their `offset` in the `bundle` of all its files.
Entry = Mapping[str, Any]
MakeRoom = Callable[[Entry], None]

#: Smaller files are downloaded together, about this much at a time.
BUNDLE_BYTES = 1 << 20


class Summary(NamedTuple):
    """The code that a save has created or changed, and the other files that it has replaced with different ones."""

    code: set[str]
    replaced: set[str]
    #: Where the replaced files are kept that the job was not sent.
    backups: set[str]

    def print(self) -> None:
        """Name all of the code, so that a machine cannot hide one file among many."""
        if self.replaced:
            print(plain(f"Replaced {quote(self.replaced)}"), file=sys.stderr)
        if self.code:
            print(plain(f"New or changed code: {quote(self.code, len(self.code))}"), file=sys.stderr)
        if self.backups:
            warn(f"the job has replaced files that it was not sent; your versions are kept as {quote(self.backups)}")


def outputs_of(transport: Transport, job_path: str, task: int) -> list[Entry]:
    """Return all outputs of a task."""
    return located(job_path, task, transport.json("GET", f"{job_path}/tasks/{task}")["outputs"])


def located(job_path: str, task: int, outputs: list[dict[str, Any]]) -> list[Entry]:
    """Add to each of a task's outputs where it is downloaded from."""
    bundle = f"{job_path}/tasks/{task}/files"
    offsets = itertools.accumulate((each["bytes"] for each in outputs), initial=0)
    return [
        each | {"url": f"{bundle}/{urllib.parse.quote(each['path'])}", "bundle": bundle, "offset": offset}
        for each, offset in zip(outputs, offsets, strict=False)
    ]


def save(
    transport: Transport, folder: Path, entries: Iterable[tuple[str, Entry]], declared: Sequence[str] = ()
) -> Summary:
    """Create entries under these paths.

    Outputs that the user has `declared` in this process replace files. Otherwise a difference is a `ConflictError`.
    """
    # Someone else may have chosen undeclared outputs, such as `.ssh/authorized_keys`.
    skips_hidden = not declared and folder.is_dir() and any(folder.iterdir())
    protected: set[str] = set()
    by_path: dict[str, Entry] = {}
    for path, entry in entries:
        if part := _protected_part(folder, path, declared):
            protected.add(f"{part}; to save it, name it as an output when you run the job")
        elif skips_hidden and path.startswith(".") and not path.startswith("../"):
            protected.add(f"`{path.partition('/')[0]}` (hidden); to save it, choose an empty folder")
        elif by_path.setdefault(os.path.normcase(path), {**entry, "path": path})["digest"] != entry["digest"]:
            raise ConflictError(f"two different outputs would be saved as `{path}`", "path_collision")
    for part in sorted(protected)[:NAMED_MAX]:
        warn(f"not saving {part}")
    for entry in by_path.values():
        target = folder / entry["path"]
        if not declared and os.path.lexists(target) and not has(target, entry):
            raise ConflictError(
                f"{target} already exists with different contents", "conflict", ["save to another folder"]
            )
    return write(transport, folder, {entry["path"]: entry for entry in by_path.values()})


def has(target: Path, entry: Entry) -> bool:
    """Return whether a local path has the contents of an entry."""
    if entry["type"] == "folder":
        return target.is_dir()
    if entry["type"] == "link":
        return target.is_symlink() and target.readlink() == Path(entry["target"])
    return target.is_file() and _blobs.digest_of_file(target) == entry["digest"]


def parents(path: str) -> Iterator[str]:
    """Yield the folders of a relative path, innermost first."""
    while path := path.rpartition("/")[0]:
        yield path


def write(
    transport: Transport, folder: Path, entries: Mapping[str, Entry], sent: Iterable[str] = (), root: Path | None = None
) -> Summary:
    """Create or replace these paths, with backups in `root` or `folder`. A link must lead to one, or to one `sent`."""
    summary = Summary(set(), set(), set())

    def make_room(entry: Entry) -> None:
        summary.backups.update(_backups.make_room(root or folder, folder / entry["path"], entry))

    try:
        _write_files(transport, folder, entries, summary, make_room)
        _write_links(folder, entries, sent, make_room)
    except BaseException:
        # A machine can make a save fail once its code has been written.
        written = {path for path in summary.code | summary.replaced if has(folder / path, entries[path])}
        Summary(summary.code & written, summary.replaced & written, summary.backups).print()
        raise
    return summary


def _write_files(
    transport: Transport, folder: Path, entries: Mapping[str, Entry], summary: Summary, make_room: MakeRoom
) -> None:
    """Create the files and folders among some entries. Each entry is added to the `summary` before it is written."""
    groups: dict[object, list[Entry]] = {}
    for path, entry in entries.items():
        target = prepare(folder, path)
        is_present = has(target, entry)
        if entry.get("code") and not (is_present and (os.access(target, os.X_OK) or not entry["executable"])):
            summary.code.add(path)
        elif os.path.lexists(target) and not is_present:
            summary.replaced.add(path)
        if entry["type"] == "folder":
            target.mkdir(exist_ok=True)
        elif entry["type"] == "file" and is_present and not (target.is_symlink() and entry.get("replaces")):
            if not target.is_symlink():
                make_room({**entry, "path": path})
                _set_attributes(target, entry)
        elif entry["type"] == "file":
            is_small = entry.get("bytes", BUNDLE_BYTES) < BUNDLE_BYTES
            group = (entry["bundle"], entry["offset"] // BUNDLE_BYTES) if is_small else target
            # A task's version of a private file is private too, wherever it is saved.
            originals = filter(Path.is_file, (target, folder / entry["path"]))
            is_private = entry.get("private") or any(not each.stat().st_mode & 0o077 for each in originals)
            groups.setdefault(group, []).append({**entry, "path": path, "private": is_private})
    _blobs.in_parallel(lambda group: _download(transport, folder, group, make_room), list(groups.values()))


def _write_links(folder: Path, entries: Mapping[str, Entry], sent: Iterable[str], make_room: MakeRoom) -> None:
    known = {each for path in (*entries, *sent) for each in (path, *parents(path))}
    for path, entry in entries.items():
        if entry["type"] != "link":
            continue
        if target_of(path, entry) not in known:
            warn(f"the link `{path}` is not saved, because its target is not among the job's outputs")
            continue
        link = prepare(folder, path)
        make_room({**entry, "path": path})
        link.unlink(missing_ok=True)
        link.symlink_to(entry["target"])


def target_of(path: str, link: Entry) -> str:
    """Return the path that a link leads to if it is at `path`."""
    return posixpath.normpath(posixpath.join(posixpath.dirname(path), str(link["target"])))


def _protected_part(folder: Path, path: str, declared: Sequence[str]) -> str | None:
    """Describe the part of a path that the user would have had to name, because a file there may run as the user."""
    if part := _version_control_part(folder, path, declared):
        return part
    if declared and path.startswith(".") and not _is_declared(path, declared):
        return f"`{path.partition('/')[0]}` (hidden)"
    return None


def _is_declared(path: str, declared: Sequence[str]) -> bool:
    """Return whether a declared output covers a path. For a hidden path, it has to start with a dot."""
    return any(parts[0].startswith(".") or not path.startswith(".") for parts in _patterns_for(path, declared))


def _patterns_for(path: str, declared: Sequence[str]) -> list[list[str]]:
    """Return the components of each declared output that covers a path."""
    patterns = (re.sub(r"\{\w+\}", "*", pattern).split("/") for pattern in declared)
    return [parts for parts in patterns if _matches([*parts, "**"], Path(path).parts)]


def _version_control_part(folder: Path, path: str, declared: Sequence[str]) -> str | None:
    """Describe the version-control folder that a path leads into, unless a declared output spells it out."""
    names = Path(path).parts
    matching = _patterns_for(path, declared)
    named_count = max((sum(map(is_version_control, parts)) for parts in matching), default=0)
    positions = [at for at, name in enumerate(names) if is_version_control(name)]
    # The outermost folder is the only one that may be a link.
    if names and 0 not in positions and (outermost := folder / names[0]).is_symlink():
        target = Path(os.path.realpath(outermost))
        steps = (step for step in (target, *target.parents) if not folder.resolve().is_relative_to(step))
        positions[:0] = [0 for step in steps if is_version_control(step.name)]
    if len(positions) > named_count:
        return f"`{'/'.join(names[: positions[named_count] + 1])}` (version control)"
    return None


def prepare(folder: Path, name: str) -> Path:
    """Create the folders of an output. Only the outermost may be a link, such as the user's own to a larger disk."""
    path = Path(name)
    if ".." in path.parts or path.anchor or (os.name == "nt" and ":" in name):
        raise ForgeError(
            f"cannot save the output `{name}`, because its path could lead outside the folder", "unsafe_path"
        )
    if any((folder / parent).is_symlink() for parent in path.parents[:-2]):
        raise ForgeError(f"cannot save the output `{name}`, because one of its folders is a link", "unsafe_path")
    (folder / path).parent.mkdir(parents=True, exist_ok=True)
    return folder / path


def _download(transport: Transport, folder: Path, files: list[Entry], make_room: MakeRoom) -> None:
    """Save one file, or neighbours in a bundle."""
    contents: list[bytes | None] = [None]
    if len(files) > 1:
        start = min(each["offset"] for each in files)
        end = max(each["offset"] + each["bytes"] for each in files)
        data = _blobs.read_range(transport, files[0]["bundle"], start, end)
        contents = [data[each["offset"] - start : each["offset"] - start + each["bytes"]] for each in files]
    for entry, known in zip(files, contents, strict=True):
        target = folder / entry["path"]
        staged = target.with_name(f".{os.urandom(8).hex()}.part")
        try:
            staged.touch(0o600 if entry["private"] else 0o666)
            _blobs.save(transport, entry["url"], entry["digest"], staged, known)
            if target.is_file():
                _inherit_access(staged, target.stat())
            _set_attributes(staged, entry)
            make_room(entry)
            staged.replace(target)
        finally:
            staged.unlink(missing_ok=True)


def _inherit_access(file: Path, previous: os.stat_result) -> None:
    """Give a file the readers of the one that it replaces. The permissions of a group never pass to another group."""
    if file.stat().st_gid != previous.st_gid:
        with contextlib.suppress(OSError):
            os.chown(file, -1, previous.st_gid)
    mode = previous.st_mode & (0o666 if file.stat().st_gid == previous.st_gid else 0o606)
    if mode != file.stat().st_mode & 0o666:
        file.chmod(mode)


def _set_attributes(target: Path, entry: Entry) -> None:
    if entry.get("private"):
        target.chmod(target.stat().st_mode & 0o700)
    mode = target.stat().st_mode
    if entry.get("executable"):
        target.chmod(mode | (mode & 0o444) >> 2)
    elif mode & 0o100:
        # Some file systems show every file as executable.
        with contextlib.suppress(PermissionError):
            target.chmod(mode & ~0o111)
    if entry.get("mtime_ns"):
        now = time.time_ns()
        os.utime(target, ns=(now, min(entry["mtime_ns"], now)))


def save_result(transport: Transport, job_id: str, url: str, folder: Path) -> None:
    """Save the result document of a built-in kind, which is at `url`, and the files that it refers to."""
    document = transport.request("GET", url).data
    entries = []
    for digest in set(_digests(json.loads(document))):
        header = Message()
        header["Content-Disposition"] = transport.request("HEAD", f"/v1/blobs/{digest}").headers["Content-Disposition"]
        # The last parameter is `filename*` if there is one, which has the name without being limited to ASCII.
        *_, (_, name) = header.get_params([], header="Content-Disposition")
        entries.append((collapse_rfc2231_value(name), {"type": "file", "digest": digest, "url": f"/v1/blobs/{digest}"}))
    entries.append((f"{job_id}.json", {"type": "file", "digest": _blobs.digest_of(document), "url": url}))
    save(transport, folder, entries)


def _digests(value: Any) -> Iterator[str]:
    if isinstance(value, dict) and value.keys() >= {"digest", "bytes"}:
        yield value["digest"]
    elif isinstance(value, (dict, list)):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _digests(inner)


def _matches(parts: Sequence[str], names: Sequence[str]) -> bool:
    """Return whether the components of a pattern match those of a path."""
    if not parts:
        return not names
    if parts[0] == "**":
        return any(_matches(parts[1:], names[skipped:]) for skipped in range(len(names) + 1))
    return bool(names) and fnmatch.fnmatchcase(names[0], parts[0]) and _matches(parts[1:], names[1:])
