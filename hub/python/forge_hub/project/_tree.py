"""Decides which files of a project travel, and when a new version of one does.

A new version replaces the warm workers. The client cannot see which files calls open, so it goes by the names that
their code and arguments mention: a configuration file is always current, while a table of results causes a warning.
"""

from __future__ import annotations

import functools
import itertools
import os
import re
import types
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from ..errors import warn
from ..files._private import GIT_IGNORE_FILE, IGNORE_FILE, NAMED_MAX, InputFilter
from . import _disk, _roots
from ._disk import File, Watch
from ._imports import references

#: Limits for a project, apart from the code that calls import.
FILES_MAX = 5000
BYTES_MAX = 32 << 20
FILE_BYTES_MAX = 1 << 20
#: A folder with more entries is a data set.
FOLDER_ENTRIES_MAX = 1000
MENTIONS_MAX = 200_000
MENTION_CHARACTERS_MAX = 1024
#: After this many versions of a data file, the user is told what they cost.
VERSIONS_QUIET_MAX = 5

_IGNORE_FILES = (IGNORE_FILE, GIT_IGNORE_FILE)
_CONFIGURATION = (".cfg", ".ini", ".toml", ".yaml", ".yml")
_CACHE = re.compile(r"__pycache__|node_modules|(site|dist)-packages|.*(\.egg-info|\.pyc|~)")
#: The files that mark a virtual environment, a conda environment and a tool's cache.
_CACHE_MARKERS = ("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG")
_LOG = re.compile(r".*\.(ipynb|log(\.\d+)?)|(nohup|slurm-.*)\.out")
# Names of files that may hold secrets. Project files are sent unasked, so the rule is stricter than for inputs.
_SECRET_NAME = re.compile(
    r"\.(env|jks|kdbx|key|keytab|p12|pem|pfx|ppk|tfstate|tfvars)(\.|$)|^(kaggle\.json|kubeconfig)$"
    r"|(^|[-_.])((access|api|root)[-_]?keys?|credentials?|passwords?|secrets?)([-_.]|$)"
    r"|(^|[-_.])token(\.\w+)?$|(^|[-_.])key(\.txt)?$",
    re.IGNORECASE,
)
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY")
_BEYOND_LIMIT = f"the project exceeds {BYTES_MAX >> 20} MiB or {FILES_MAX:,} files"

#: The file names, stems and suffixes that the calls of this process have mentioned.
mentions: set[str] = set()
#: A name is also listed with this prefix if calls can reach the code or the variable that has it.
_REACHED = "reached/"


def reach(strings: Iterable[str]) -> None:
    """Record strings that calls can reach, unlike those elsewhere in the modules that they import."""
    for text in strings:
        if len(text) <= MENTION_CHARACTERS_MAX and "\n" not in text and len(mentions) < MENTIONS_MAX:
            mentions.update(_REACHED + name for name in re.split(r"[/\\=]", text))


@functools.lru_cache(maxsize=8192)
def reach_code(code: types.CodeType) -> None:
    reach(references(code).strings)


def mention(strings: Iterable[str], is_reached: bool = True) -> None:
    """Record strings that calls may use as paths, patterns or module names."""
    for text in strings:
        if len(text) > MENTION_CHARACTERS_MAX or "\n" in text or len(mentions) >= MENTIONS_MAX:
            continue
        if is_reached:
            reach([text])
        names = re.split(r"[/\\=]", text.rstrip("/"))
        for name in names[-1:] if os.path.isabs(text) else names:
            # Of a pattern such as `*.csv`, that leaves the suffix.
            mentions.add(re.sub(r".*[*?}%][^.]*", "", name))
        if all(map(str.isidentifier, parts := text.split("."))):
            mentions.update(f"{part}.py" for part in parts)


class Tree:
    """The files below a root, as calls see them. Paths are absolute."""

    def __init__(self, root: str) -> None:
        self._root = root
        #: The version of each path that was sent. None stands for a folder.
        self._sent: dict[str, File | None] = {}
        self._is_new = True
        self._versions: Counter[str] = Counter()
        self._reported: set[tuple[str, str]] = set()
        self._left_out: dict[str, str] = {}
        self._forget_rules()

    def _forget_rules(self) -> None:
        self._filter = InputFilter(project=Path(self._root))
        self._rules = Watch()
        self._rules.add(str(self._filter.exclude_file))
        #: Why each path and file type is left out, which takes long to work out.
        self._reasons: dict[tuple[str, bool], str | None] = {}
        for folder in (Path(self._root), *Path(self._root).parents):
            self._watch_rules(str(folder))

    def _watch_rules(self, folder: str) -> None:
        for name in _IGNORE_FILES:
            self._rules.add(os.path.join(folder, name))

    def update(
        self, watch: Watch, code: dict[str, File], loaded: dict[str, bytes], is_input: Callable[[str], bool]
    ) -> dict[str, File | None]:
        """Return the files and folders that travel. The imported `code` and the inputs do so in any case.

        `loaded` has the source of every module that this process has imported, which travels instead of later edits.
        """
        if self._rules.has_changed() or len(self._reasons) > 4 * FILES_MAX:
            self._forget_rules()
        for folder, name in itertools.product(Path(self._root).parents, _IGNORE_FILES):
            watch.add(os.path.join(folder, name))
        watch.add(str(self._filter.exclude_file))
        self._left_out = {}
        found = self._read(watch, code)
        self._mention_configured(found)
        for path in found.keys() & loaded.keys():
            self._sent[path] = File(loaded[path], os.access(path, os.X_OK))
        outdated = []
        for path in sorted(found.keys() | self._sent.keys()):
            if found.get(path, False) == self._sent.get(path, False):
                continue
            if path not in found:
                del self._sent[path]
            elif path in loaded:
                continue
            elif self._is_new or path in code or (self._is_mentioned(path) and not is_input(path)):
                self._sent[path] = found[path]
                self._count_version(path)
            elif found[path] and path != _roots.script():
                outdated.append(path)
        for path in found.keys() - outdated:
            if file := found[path]:
                watch.add(path, file)
        self._is_new = False
        watch.names.update(name for path in (*outdated, *self._left_out) for name in self._names(path))
        watch.names.update(name for path in found if path.endswith(_CONFIGURATION) for name in self._names(path))
        watch.names.update(_REACHED + os.path.basename(path) for path in self._left_out)
        self._report_outdated([path for path in outdated if not is_input(path)])
        self._report_left_out([path for path in self._left_out if not is_input(path) and path not in code])
        return self._sent

    def _read(self, watch: Watch, code: dict[str, File]) -> dict[str, File | None]:
        found: dict[str, File | None] = {}
        room = BYTES_MAX
        sizes = dict(self._walk(watch))
        # Small files come first, so that data does not crowd out configuration.
        for path in sorted(sizes, key=lambda path: sizes[path] or 0):
            size = sizes[path]
            if size is None or path in code:
                found[path] = code.get(path)
                continue
            try:
                if size > min(room, FILE_BYTES_MAX):
                    self._left_out[path] = (
                        f"over {FILE_BYTES_MAX >> 20} MiB" if size > FILE_BYTES_MAX else _BEYOND_LIMIT
                    )
                elif (file := _disk.read(path)) is not self._sent.get(path) and _PRIVATE_KEY.search(file.contents):
                    self._left_out[path] = "credentials"
                else:
                    found[path] = file
                    room -= size
            except OSError:
                self._left_out[path] = "unreadable"
            if path in self._left_out and self._is_mentioned(path):
                watch.add(path)
        return found

    def _walk(self, watch: Watch) -> Iterator[tuple[str, int | None]]:
        """Yield each folder, and each file with its size, breadth first."""
        pending = deque([self._root])
        count = 0
        while pending:
            folder = pending.popleft()
            if count >= FILES_MAX:
                self._left_out[folder] = _BEYOND_LIMIT
                continue
            entries = self._list(folder, watch)
            if entries is None:
                continue
            yield folder, None
            for entry in entries:
                try:
                    if reason := self._reason(entry):
                        self._left_out[entry.path] = reason
                        continue
                    count += 1
                    if entry.is_dir():
                        pending.append(entry.path)
                    elif entry.is_file():
                        yield entry.path, entry.stat().st_size
                except OSError:
                    self._left_out[entry.path] = "unreadable"

    def _list(self, folder: str, watch: Watch) -> list[os.DirEntry[str]] | None:
        watch.add(folder)
        is_root = folder == self._root
        entries_max = FILES_MAX if is_root else FOLDER_ENTRIES_MAX
        try:
            with os.scandir(folder) as listing:
                entries = {entry.name: entry for entry in itertools.islice(listing, entries_max + 1)}
        except OSError:
            self._left_out[folder] = "unreadable"
            return None
        if len(entries) > entries_max:
            self._left_out[folder] = f"over {entries_max:,} entries"
            return None
        if not is_root and any(name in entries for name in _CACHE_MARKERS):
            return None
        if not entries.keys().isdisjoint(_IGNORE_FILES):
            for name in _IGNORE_FILES:
                watch.add(os.path.join(folder, name))
        self._watch_rules(folder)
        return [entries[name] for name in sorted(entries) if not _CACHE.fullmatch(name)]

    def _reason(self, entry: os.DirEntry[str]) -> str | None:
        """Return why an entry is left out, if it is."""
        if reason := self._reason_by_name(entry.path, entry.is_dir()):
            return reason
        if not entry.is_symlink():
            return None
        target = Path(os.path.realpath(entry.path))
        root = Path(self._root).resolve()
        if not target.is_relative_to(root):
            return "a link out of the project"
        if any(parent.resolve() == target for parent in Path(entry.path).parents):
            return "a circular link"
        steps = (step for step in (target, *target.parents) if not root.is_relative_to(step))
        return next(filter(None, (self._reason_by_name(str(step), step.is_dir()) for step in steps)), None)

    def _reason_by_name(self, path: str, is_folder: bool) -> str | None:
        key = (path, is_folder)
        if key not in self._reasons:
            self._reasons[key] = self._filter.check_name(Path(path), default=_default_reason(os.path.basename(path)))
        return self._reasons[key]

    def _names(self, path: str) -> set[str]:
        """Return the mentions that would refer to a path. The script's own folders say nothing about a file."""
        names = {os.path.basename(path), *os.path.splitext(os.path.basename(path))}
        script = _roots.script() or ""
        while len(path := os.path.dirname(path)) >= len(self._root) and not script.startswith(path + os.sep):
            if path != self._root or os.path.exists(os.path.join(path, "__init__.py")):
                names.add(os.path.basename(path))
        return names - {"", ".py"}

    def _is_mentioned(self, path: str) -> bool:
        return path != _roots.script() and not mentions.isdisjoint(self._names(path))

    def _mention_configured(self, found: dict[str, File | None]) -> None:
        """Record the paths and the module names in the configuration files that calls mention."""
        for path, file in found.items():
            if file and path.endswith(_CONFIGURATION) and self._is_mentioned(path):
                words = re.findall(r"[\w./*-]+", file.contents.decode(errors="replace"))
                mention({word for word in words if "." in word or "/" in word})

    def _count_version(self, path: str) -> None:
        self._versions[path] += 1
        if self._versions[path] == VERSIONS_QUIET_MAX + 1 and not path.endswith((".py", *_CONFIGURATION)):
            fix = f"if calls do not read it, list it in `{IGNORE_FILE}`"
            warn(f"{self._quote([path])} keeps changing, and each version replaces the warm workers; {fix}")

    def _report_outdated(self, paths: list[str]) -> None:
        # Files whose names differ only in their numbers are reported only once.
        keys = {path: (re.sub(r"\d+", "0", path), "outdated") for path in paths}
        if new := [path for path in paths if keys[path] not in self._reported]:
            self._reported.update(keys.values())
            fix = f"add what calls read to `hub.options(inputs=...)`, and list the rest in `{IGNORE_FILE}`"
            warn(f"calls will not see the changes to {self._quote(new)}, which their code does not mention; {fix}")

    def _report_left_out(self, paths: list[str]) -> None:
        groups: dict[str, list[str]] = {}
        for path in sorted(paths):
            reason = self._left_out[path]
            if (path, reason) in self._reported:
                continue
            if reason in (*_IGNORE_FILES, "hidden", "a log or a notebook", "version control"):
                name = os.path.basename(path)
                is_news = name in mentions and _REACHED + name in mentions
            else:
                is_news = reason == _BEYOND_LIMIT or path == self._root or self._is_mentioned(path)
            if is_news:
                self._reported.add((path, reason))
                groups.setdefault(reason, []).append(path)
        if groups:
            listed = "; ".join(f"{self._quote(group)} ({reason})" for reason, group in groups.items())
            fix = "add what calls read to `hub.options(inputs=...)`"
            warn(f"the project {self._root} travels without {listed}; {fix}")

    def _quote(self, paths: list[str]) -> str:
        names = ", ".join(f"`{os.path.relpath(path, self._root)}`" for path in paths[:NAMED_MAX])
        return names + (f" and {len(paths) - NAMED_MAX} more" if len(paths) > NAMED_MAX else "")


def _default_reason(name: str) -> str | None:
    """Return why a name is left out unless a `.forgeignore` brings it back."""
    if _SECRET_NAME.search(name):
        return "credentials"
    if name.startswith("."):
        return "hidden"
    if _LOG.fullmatch(name):
        return "a log or a notebook"
    return None if name.isprintable() and "\\" not in name else "an unusual name"
