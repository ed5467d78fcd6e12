"""Links a job's files into two folders for `forge run`, since a command line cannot hold them all."""

import contextlib
import os
import re
import shutil
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from forge_hub.files._private import IGNORE_FILE, InputFilter

from ._folder import Folder, Selection
from ._layout import Layout

#: The target of the broken link that stands for a file that was left out. It can be neither read nor written.
PLACEHOLDER = "not-sent-by-forge/declare-it-as-an-input"


class Stage:
    def __init__(self, folder: Path, layout: Layout) -> None:
        self._layout = layout
        #: The files that most jobs have in common, which are packed separately and so uploaded once.
        self._common = folder / "common"
        #: The files of this job.
        self.own = folder / "own"
        self._common.mkdir(parents=True)
        self.own.mkdir()
        # Every staged file has been named or checked, so the workflow's `.forgeignore` does not apply to them.
        (folder / IGNORE_FILE).write_text("!*\n")
        self._values = [f"{self._common}=.", f"{self.own}=."]

    def options(self) -> list[str]:
        return [f"--writable-input={value}" for value in self._values]

    def add_undeclared(self, selection: Selection, folder: Folder, declared: Iterable[str]) -> None:
        """Stage the workflow's folder. No placeholder may stand in the way of the `declared` paths."""
        needed = {str(step) for path in map(Path, declared) for step in (path, *path.parents)}
        for path in set(selection.folders) - needed:
            (self._common / self._layout.place(path)).mkdir(parents=True, exist_ok=True)
        for path, status in selection.files.items():
            if folder.is_settled(path, status):
                self._entry(self._common, path).symlink_to(path)
            elif path in folder.products:
                self._entry(self.own, path).symlink_to(path)
            else:
                # An upload fails if its file changes. Another job may just have deleted this one.
                with contextlib.suppress(FileNotFoundError):
                    shutil.copy2(path, self._entry(self.own, path))
        for path in set(selection.excess) - needed:
            self._entry(self.own, path).symlink_to(PLACEHOLDER)

    def add_declared(self, paths: Iterable[str]) -> None:
        """Stage files and folders that the workflow has named.

        Private files, which a staged folder would leave out, and folders, to which a `.forgeignore` may apply, become
        options of their own.
        """
        private = InputFilter()

        def provides(folder: Path, path: Path) -> bool:
            return all(private.admits(step, folder) for step in (path, *path.parents) if folder in step.parents)

        folders: dict[Path, str] = {}
        # A folder comes before its files.
        for path in sorted({Path(path) for path in paths if os.path.exists(path)} - {Path.cwd()}):
            name = self._layout.place(str(path))
            around = [each for each in path.parents if each in folders and Path(name).is_relative_to(folders[each])]
            if any(provides(folder, path) for folder in around):
                continue
            if path.is_dir():
                folders[path] = name
            is_renamed = name != os.path.relpath(path)
            # These characters have a meaning in `PATH=NAME`.
            can_be_named = not (is_renamed and re.search("[={]", name))
            if not (can_be_named and path.is_dir()) and not (self.own / name).exists():
                self._entry(self.own, str(path)).symlink_to(path)
            if can_be_named and (path.is_dir() or not provides(self.own, self.own / name)):
                self._values.append(f"{path}={name}" if is_renamed else name)

    def _entry(self, staged: Path, path: str) -> Path:
        entry = staged / self._layout.place(path)
        entry.parent.mkdir(parents=True, exist_ok=True)
        return entry


def links(sent: Collection[str], layout: Layout) -> Iterator[str]:
    """Yield the place, the target and the time of each link from one sent file to another. It travels as a copy."""
    for path in filter(os.path.islink, sent):
        target = os.path.normpath(os.path.join(os.path.dirname(path), os.readlink(path)))
        if target in sent and os.path.samefile(path, target):
            place = layout.place(path)
            yield place
            yield os.path.relpath(layout.place(target), os.path.dirname(place) or ".")
            yield str(int(os.lstat(path).st_mtime))


def stamp(status: os.stat_result) -> str:
    """Return a text that changes whenever a file does."""
    return f"{status.st_size} {status.st_mtime_ns}"


def stamps(paths: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the stamps of these files, and of the files that travel with these folders."""
    private = InputFilter()
    for path in paths:
        files = [path]
        for parent, folders, names in os.walk(path):
            folders[:] = [name for name in folders if name != ".snakemake"]
            folders[:] = [name for name in folders if private.admits(Path(parent, name), Path(path))]
            files += [os.path.join(parent, name) for name in names if private.admits(Path(parent, name), Path(path))]
        yield from ((file, stamp(os.stat(file))) for file in files if os.path.isfile(file))
