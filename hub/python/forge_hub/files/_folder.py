"""Lists a folder that travels with a job. The CLI has the same rule; `test_paths.py` compares them."""

from __future__ import annotations

import itertools
import os
import re
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ..errors import InvalidRequestError, warn
from ._private import GENERATED, IGNORE_FILE, NAMED_MAX, InputFilter, quote

#: Limits for the files of a working directory that are not also named as inputs.
BYTES_MAX = 1 << 30
FILES_MAX = 50_000
#: How many entries of a folder that the user has named are looked at.
ENTRIES_MAX = 200_000
UNREADABLE = "unreadable"

#: An entry that is not sent for any other reason is still listed.
_ABSENT = ("version control", "credentials", IGNORE_FILE, GENERATED)
_INVALID_IN_NAMES = re.compile(r"[\\\x00-\x1f\x7f-\x9f\ud800-\udfff]")
#: A file this recent can change again without a new timestamp. Some file systems have only whole seconds.
_SETTLE_NS = 30 * 10**6
_COARSE_SETTLE_NS = 2 * 10**9


@dataclass
class Listing:
    """The contents of a folder, by their paths relative to it."""

    #: The source of each file, link and empty folder.
    files: dict[str, Path] = field(default_factory=dict)
    #: The targets of those that travel as links. Any other link stands for what it points to.
    links: dict[str, str] = field(default_factory=dict)
    #: Why the contents of some of those files must not be sent.
    withheld: dict[str, str] = field(default_factory=dict)
    #: The folders that had too many entries.
    unlisted: list[str] = field(default_factory=list)
    #: Special files, broken links, unreadable folders and invalid names.
    unsupported: list[str] = field(default_factory=list)


def walk(
    root: Path,
    check: Callable[[Path], str | None],
    keeps_links: bool = False,
    entries_max: int = ENTRIES_MAX,
    before_listing: Callable[[Path], None] = lambda _folder: None,
) -> Listing:
    """List a folder, breadth first and with withheld folders last. `check` says why an entry is not sent."""
    listing = Listing()
    pending: deque[tuple[str, str | None]] = deque([("", None)])
    postponed: deque[tuple[str, str | None]] = deque()
    while pending or postponed:
        folder, inherited = (pending or postponed).popleft()
        parent = root / folder
        before_listing(parent)
        try:
            with os.scandir(parent) as entries:
                names = sorted(entry.name for entry in itertools.islice(entries, entries_max + 1))
        except FileNotFoundError:
            # Another program may have deleted a temporary folder since its parent was listed.
            if folder:
                continue
            raise
        if len(names) > entries_max:
            listing.unlisted.append(folder)
            continue
        entries_max -= len(names)
        is_empty = True
        for name in names:
            source = parent / name
            path = f"{folder}/{name}" if folder else name
            if (reason := check(source) or inherited) in _ABSENT:
                continue
            target = _target_within(source, root) if keeps_links else None
            if _INVALID_IN_NAMES.search(name) or not (target or os.path.isfile(source) or is_listable(source)):
                listing.unsupported.append(path)
                continue
            is_empty = False
            if source.is_dir() and not target:
                (postponed if reason else pending).append((path, reason))
                continue
            listing.files[path] = source
            if target:
                listing.links[path] = target
            elif reason or not os.access(source, os.R_OK):
                listing.withheld[path] = reason or UNREADABLE
        if is_empty and folder:
            listing.files[folder] = parent
    return listing


def select(root: Path, keeps_links: bool, is_skipped: Callable[[Path], bool] = lambda _path: False) -> Listing:
    """List all of a folder that the user has named. Raises `InvalidRequestError` if that is impossible."""
    if not root.is_dir():
        raise InvalidRequestError(f"{root} is not a folder", "invalid_request")
    private = InputFilter()
    listing = walk(root, lambda path: IGNORE_FILE if is_skipped(path) else private.check(path, root), keeps_links)
    if listing.unlisted:
        detail = f"{root} has more than {ENTRIES_MAX:,} files; the limit was reached in {quote(listing.unlisted)}"
        raise InvalidRequestError(
            detail, "too_many_inputs", ["list them in `.forgeignore`, or put them into an archive"]
        )
    if listing.unsupported:
        warn(f"not sending {quote(listing.unsupported)} (unreadable, special or badly named)")
    return listing


def is_listable(folder: Path) -> bool:
    """Return whether a path is a readable folder, and not a link to a folder above it."""
    if not (os.path.isdir(folder) and os.access(folder, os.R_OK | os.X_OK)):
        return False
    return not (folder.is_symlink() and any(folder.samefile(parent) for parent in folder.parents))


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


def stamp(path: str | Path) -> object:
    """Return a value that equals an earlier one only if a file or a folder's listing has not changed since."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    changed_ns = max(status.st_mtime_ns, status.st_ctime_ns)
    settle_ns = _SETTLE_NS if status.st_ctime_ns % 10**9 else _COARSE_SETTLE_NS
    if abs(time.time_ns() - changed_ns) < settle_ns:
        return object()
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def check_size(root: Path, files: Mapping[str, Path]) -> None:
    """Raise `InvalidRequestError` if these files of a working directory exceed `BYTES_MAX` or `FILES_MAX`."""
    counts: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    for path, source in files.items():
        part = path.partition("/")[0]
        counts[part] += 1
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
    fixes = ["list what tasks do not need in a `.forgeignore`"]
    fixes.append("name what they do need as an input, which has no such limit, or read it from a volume")
    raise InvalidRequestError(detail, "invalid_request", fixes)
