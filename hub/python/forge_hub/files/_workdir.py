"""Decides which files of a working directory travel. The CLI has the same rule; `test_paths.py` compares them."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from ..errors import InvalidRequestError
from ._private import NAMED_MAX, InputFilter

FILE_BYTES_MAX = 100 << 20
BYTES_MAX = 1 << 30
FILES_MAX = 50_000
#: The files that mark a virtual environment, a conda environment and a tool's cache.
CACHE_MARKERS = ("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG")

_INVALID_IN_NAMES = re.compile(r"[\\\x00-\x1f\x7f-\x9f\ud800-\udfff]")


@dataclass
class Selection:
    """The contents of a working directory, by their paths relative to it."""

    #: The source of each file, link and empty folder that travels.
    files: dict[str, Path] = field(default_factory=dict)
    #: The targets of those that travel as links. Any other link travels as what it points to.
    links: dict[str, str] = field(default_factory=dict)
    #: Why each of the other files and folders is left out.
    left_out: dict[str, str] = field(default_factory=dict)


def select(folder: Path, is_skipped: Callable[[str], bool] = lambda _path: False) -> Selection:
    """Return what travels of a folder. Raises `InvalidRequestError` if that exceeds `BYTES_MAX` or `FILES_MAX`."""
    root = folder.resolve()
    if not root.is_dir():
        raise InvalidRequestError(f"the working directory {folder} is not a folder", "invalid_request")
    selection = Selection()
    private = InputFilter()
    pending = [root]
    while pending and len(selection.files) + len(pending) <= 2 * FILES_MAX:
        parent = pending.pop()
        is_empty = True
        for source in sorted(parent.iterdir()):
            path = source.relative_to(root).as_posix()
            if is_skipped(path):
                continue
            target = _target_within(source, root)
            reason = private.check(source, root) or _check_contents(source, is_link=target is not None)
            if reason or path == ".forge":
                selection.left_out[path] = reason or "a reserved name"
                continue
            is_empty = False
            if target:
                selection.links[path] = target
            if source.is_dir() and not target:
                pending.append(source)
            else:
                selection.files[path] = source
        if is_empty and parent != root:
            selection.files[parent.relative_to(root).as_posix()] = parent
    _check_size(root, selection, pending)
    return selection


def is_generated(folder: Path) -> bool:
    """Return whether a folder is an environment or a cache."""
    return folder.name == "__pycache__" or any(os.path.exists(folder / name) for name in CACHE_MARKERS)


def _target_within(link: Path, root: Path) -> str | None:
    """Return the target of a relative link that leads to the same file in a copy of `root`."""
    if not link.is_symlink() or link.parent.resolve() != link.parent:
        return None
    given = link.readlink()
    target = Path(os.path.normpath(link.parent / given))
    if given.is_absolute() or not target.is_relative_to(root) or os.path.realpath(target) != os.path.realpath(link):
        return None
    # The files of git-annex are links into `.git`, which does not travel.
    if ".git" in target.relative_to(root).parts:
        return None
    return Path(os.path.relpath(target, link.parent)).as_posix()


def _check_contents(source: Path, is_link: bool) -> str | None:
    """Return why an entry that is not private is left out, if it is."""
    if _INVALID_IN_NAMES.search(source.name):
        return "an unusual name"
    if is_link:
        return None
    if not os.access(source, os.R_OK):
        return "unreadable"
    if source.is_file():
        return f"over {FILE_BYTES_MAX >> 20} MiB" if source.stat().st_size > FILE_BYTES_MAX else None
    if not source.is_dir():
        return "a special file"
    if is_generated(source):
        return "an environment or a cache"
    if source.is_symlink() and any(source.samefile(parent) for parent in source.parents):
        return "a circular link"
    return None


def _check_size(root: Path, selection: Selection, unlisted: list[Path]) -> None:
    counts = Counter(folder.relative_to(root).parts[0] for folder in unlisted)
    sizes: Counter[str] = Counter()
    for path, source in selection.files.items():
        part = path.partition("/")[0]
        counts[part] += 1
        if path not in selection.links and source.is_file():
            sizes[part] += source.stat().st_size
    if counts.total() > FILES_MAX:
        limit = f"{FILES_MAX:,} files"
        largest = [f"`{part}` ({count:,})" for part, count in counts.most_common(NAMED_MAX)]
    elif sizes.total() > BYTES_MAX:
        limit = f"{BYTES_MAX >> 30} GiB"
        largest = [f"`{part}` ({size >> 20:,} MiB)" for part, size in sizes.most_common(NAMED_MAX)]
    else:
        return
    detail = f"the working directory {root} exceeds {limit}; its largest parts are {', '.join(largest)}"
    fix = "list them in `.forgeignore`, and name those that tasks need as inputs"
    raise InvalidRequestError(detail, "invalid_request", [fix])
