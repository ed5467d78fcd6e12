"""Decides which files of a project travel. Nobody has named them, so the rule is stricter than for a `workdir`."""

from __future__ import annotations

import itertools
import os
import re
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from ..files._private import GIT_IGNORE_FILE, IGNORE_FILE, InputFilter
from ..files._workdir import CACHE_MARKERS
from ._disk import File, Watch

#: Limits for a project, apart from the code that calls import.
FILES_MAX = 5000
BYTES_MAX = 32 << 20
FILE_BYTES_MAX = 1 << 20
#: A folder with more entries is a data set.
FOLDER_ENTRIES_MAX = 1000

_IGNORE_FILES = (IGNORE_FILE, GIT_IGNORE_FILE)
_CACHE = re.compile(r"__pycache__|node_modules|(site|dist)-packages|.*(\.egg-info|\.pyc|~)")
_LOG = re.compile(r".*\.(ipynb|log(\.\d+)?)|(nohup|slurm-.*)\.out")
# Names of files that may hold secrets. Project files are sent unasked, so the rule is stricter than for inputs.
_SECRET_NAME = re.compile(
    r"\.(env|jks|kdbx|key|keytab|p12|pem|pfx|ppk|tfstate|tfvars)(\.|$)|^(kaggle\.json|kubeconfig)$"
    r"|(^|[-_.])((access|api|root)[-_]?keys?|credentials?|passwords?|secrets?)([-_.]|$)"
    r"|(^|[-_.])token(\.\w+)?$|(^|[-_.])key(\.txt)?$",
    re.IGNORECASE,
)
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY")


class Tree:
    """One reading of the files below a root, which `watch` then depends on. Paths are absolute."""

    def __init__(self, root: str, watch: Watch) -> None:
        self._root = root
        self._watch = watch
        self._filter = InputFilter(project=Path(root))
        self.left_out: list[str] = []
        for folder, name in itertools.product(Path(root).parents, _IGNORE_FILES):
            watch.add(os.path.join(folder, name))
        watch.add(str(self._filter.exclude_file))

    def read(self, code: dict[str, File], loaded: dict[str, bytes]) -> dict[str, File | None]:
        """Return the files that travel, and None for each folder. The limits do not apply to the imported `code`.

        `loaded` has the source of every module that this process has imported, which travels instead of later edits.
        """
        found: dict[str, File | None] = {}
        room = BYTES_MAX
        sizes = dict(self._walk())
        # Small files come first, so that data does not crowd out configuration.
        for path in sorted(sizes, key=lambda path: sizes[path] or 0):
            size = sizes[path]
            if size is None or path in code:
                found[path] = code.get(path)
            elif size <= min(room, FILE_BYTES_MAX) and (file := self._read_unless_secret(path)):
                found[path] = File(loaded[path], file.is_executable) if path in loaded else file
                room -= size
            else:
                self._watch.add(path)
                self.left_out.append(path)
        return found

    def _read_unless_secret(self, path: str) -> File | None:
        try:
            file = self._watch.read(path)
        except OSError:
            return None
        return None if _PRIVATE_KEY.search(file.contents) else file

    def _walk(self) -> Iterator[tuple[str, int | None]]:
        """Yield each folder, and each file with its size, breadth first."""
        pending = deque([self._root])
        count = 0
        while pending:
            folder = pending.popleft()
            entries = self._list(folder) if count < FILES_MAX else None
            if entries is None:
                self.left_out.append(folder)
                continue
            yield folder, None
            for entry in entries:
                try:
                    if not self._admits(entry):
                        self.left_out.append(entry.path)
                        continue
                    count += 1
                    if entry.is_dir():
                        pending.append(entry.path)
                    elif entry.is_file():
                        yield entry.path, entry.stat().st_size
                except OSError:
                    self.left_out.append(entry.path)

    def _list(self, folder: str) -> list[os.DirEntry[str]] | None:
        """Return a folder's entries, or None if it is left out as a whole."""
        self._watch.add(folder)
        is_root = folder == self._root
        entries_max = FILES_MAX if is_root else FOLDER_ENTRIES_MAX
        try:
            with os.scandir(folder) as listing:
                entries = {entry.name: entry for entry in itertools.islice(listing, entries_max + 1)}
        except OSError:
            return None
        if len(entries) > entries_max:
            return None
        if not is_root and any(name in entries for name in CACHE_MARKERS):
            return None
        for name in entries.keys() & _IGNORE_FILES:
            self._watch.add(os.path.join(folder, name))
        return [entries[name] for name in sorted(entries) if not _CACHE.fullmatch(name)]

    def _admits(self, entry: os.DirEntry[str]) -> bool:
        path = Path(entry.path)
        steps = [path]
        if entry.is_symlink():
            target = Path(os.path.realpath(path))
            root = Path(self._root).resolve()
            is_circular = any(parent.resolve() == target for parent in path.parents)
            if is_circular or not target.is_relative_to(root):
                return False
            steps += [step for step in (target, *target.parents) if not root.is_relative_to(step)]
        return not any(self._filter.check_name(step, _default_reason(step.name)) for step in steps)


def _default_reason(name: str) -> str | None:
    """Return why a name is left out unless a `.forgeignore` brings it back."""
    if _SECRET_NAME.search(name):
        return "credentials"
    if name.startswith("."):
        return "hidden"
    if _LOG.fullmatch(name):
        return "a log or a notebook"
    return None if name.isprintable() and "\\" not in name else "an unusual name"
