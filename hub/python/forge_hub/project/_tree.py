"""Reads the folders that travel with calls unasked. What is not sent of them becomes a placeholder."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import NamedTuple

from ..files import _folder
from ..files._private import GIT_IGNORE_FILE, IGNORE_FILE, InputFilter
from ..files._saving import parents
from ._disk import File, Watch

#: Limits for a project, apart from the code that calls import.
ENTRIES_MAX = 10_000
BYTES_MAX = 32 << 20
FILE_BYTES_MAX = 1 << 20

#: Logs, notebooks and the state of tools change all the time, and each change would replace the workers.
_VOLATILE = "volatile"
_LOG = re.compile(r".*\.(ipynb|log(\.\d+)?)|(nohup|slurm-.*)\.out")
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY")


class Placeholder(NamedTuple):
    """Stands in for a file that is not sent."""

    bytes: int
    #: The local path, if this stands in for a folder that has too many entries to list.
    folder: str | None = None


#: None stands for a folder.
Node = File | Placeholder | None


def read(root: Path, watch: Watch, loaded: dict[str, bytes], room: int = BYTES_MAX) -> dict[str, Node]:
    """Return the entries below a root, which `watch` then depends on. Files are sent while there is `room`.

    `loaded` has the source of every module that this process has imported, which travels instead of later edits.
    """
    private = InputFilter(project=root)
    real_root = root.resolve()
    for folder in root.parents:
        watch.add(str(folder / IGNORE_FILE))
        watch.add(str(folder / GIT_IGNORE_FILE))
    watch.add(str(private.exclude_file))

    def check(path: Path) -> str | None:
        if path.name in (IGNORE_FILE, GIT_IGNORE_FILE):
            watch.add(str(path))
        real = Path(os.path.realpath(path)) if path.is_symlink() else path
        if real != path and not real.is_relative_to(real_root):
            return private.check(path, root) or "outside the project"
        is_hidden = (real != path or path.parent == root) and str(real).startswith(f"{root}{os.sep}.")
        is_volatile = is_hidden or _LOG.fullmatch(path.name)
        return private.check(path, root, _VOLATILE if is_volatile else None)

    listing = _folder.walk(root, check, entries_max=ENTRIES_MAX, before_listing=lambda folder: watch.add(str(folder)))
    found: dict[str, Node] = {path: Placeholder(0, str(root / path)) for path in listing.unlisted}
    sizes = {}
    for path, source in listing.files.items():
        found |= dict.fromkeys(parents(path))
        if source.is_dir():
            found[path] = None
        else:
            # A file may have been deleted since it was listed.
            with contextlib.suppress(OSError):
                sizes[path] = 0 if listing.withheld.get(path) == _VOLATILE else source.stat().st_size
    # Small files come first, so that data does not crowd out configuration.
    for path, size in sorted(sizes.items(), key=lambda item: item[1]):
        local = str(listing.files[path])
        found[path] = Placeholder(size)
        if path in listing.withheld or room == 0:
            continue
        watch.add(local)
        with contextlib.suppress(OSError):
            if size <= min(room, FILE_BYTES_MAX) and not _PRIVATE_KEY.search((file := watch.read(local)).contents):
                found[path] = File(loaded[local], file.is_executable) if local in loaded else file
                room -= size
    return found
