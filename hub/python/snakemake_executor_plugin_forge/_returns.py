"""Applies what a task has written to the user's folder. The agent may be dishonest, so every path is checked."""

import contextlib
import filecmp
import os
import shutil
import threading
from dataclasses import dataclass, field
from pathlib import Path

from snakemake_interface_common.exceptions import WorkflowError

from forge_hub.files._private import InputFilter, well_known

from ._folder import Folder, describe
from ._forge import warn
from ._layout import TOP, Layout, is_within
from ._staging import stamp

#: The folder in which a task leaves its files, by number. They may be too many to be declared one by one.
PRODUCTS = "forge-products"
CONFLICT = "another job or you changed it meanwhile"
#: The largest list of changes, which leaves 300 bytes for each file that a task can return.
CHANGES_BYTES_MAX = 30 * 10**6
#: Snakemake, Python or Make would load even a new file of this kind.
_LOADED_NAMES = {"snakefile", "makefile", "gnumakefile", ".forgeignore", ".rprofile", ".snakemake"}
_LOADED_SUFFIXES = {".smk", ".py", ".pyc", ".pth", ".so"}
#: A file of this kind may be created, but not changed.
_SCRIPT_SUFFIXES = {".sh", ".bash", ".r", ".rmd", ".jl", ".rs", ".pl", ".ipynb", ".xsh", ".hy", ".yaml", ".yml"}

#: Held from the check of a job's changes to their end, so that two jobs cannot both replace one version of a file.
LOCK = threading.Lock()


@dataclass
class Changes:
    """What `task.sh` has reported, by absolute local path."""

    files: dict[str, Path] = field(default_factory=dict)
    links: dict[str, str] = field(default_factory=dict)
    folders: set[str] = field(default_factory=set)
    deleted: set[str] = field(default_factory=set)

    @classmethod
    def read(cls, saved: Path, layout: Layout) -> "Changes":
        # Once it has been moved, a link could lead to any of the user's files. The task's script leaves none.
        products = saved / PRODUCTS
        if any(path.is_symlink() for path in [products, *products.rglob("*")]):
            raise WorkflowError("the task has returned a symbolic link in place of an output")
        changes = cls()
        listing = products / "changes"
        if not listing.is_file():
            return changes
        if listing.stat().st_size > CHANGES_BYTES_MAX:
            raise WorkflowError("the task has changed too many files; have the rule put them into an archive")
        fields = os.fsdecode(listing.read_bytes()).split("\0")
        for kind, place, value in zip(fields[::3], fields[1::3], fields[2::3], strict=False):
            path = layout.local(place)
            if kind == "file" and value.isdecimal():
                changes.files[path] = products / value
            elif kind == "link":
                is_in_task = value.startswith(f"{TOP}/")
                changes.links[path] = layout.local(value.removeprefix(f"{TOP}/")) if is_in_task else value
            elif kind == "folder":
                changes.folders.add(path)
            elif kind == "deleted":
                changes.deleted.add(path)
            else:
                raise WorkflowError("the task has returned an invalid list of changes")
        return changes

    def paths(self) -> set[str]:
        return {*self.files, *self.folders, *self.deleted}


class Returns:
    """The return of one job's files. `sent` has the stamps of the files that it got, and `code` its rules' text."""

    def __init__(self, changes: Changes, folder: Folder, sent: dict[str, str], declared: set[str], code: str) -> None:
        self._changes = changes
        self._folder = folder
        self._sent = sent
        self._code = code
        self._filter = InputFilter()
        #: The paths that a returned link may point to: only those that the job was sent or has declared.
        self._targets = {*sent, *declared}
        self._parents = {str(parent) for path in changes.paths() | declared for parent in Path(path).parents}

    def is_ignored(self, path: str) -> bool:
        return any(not well_known(step) and not self._filter.admits(step, step.parent) for step in self._steps(path))

    def refusal(self, path: str) -> str | None:
        """Return why an undeclared change must not be applied."""
        if not self._folder.contains(path):
            return "outside the workflow's folder"
        if reason := self._protection(path) or self._protection(os.path.realpath(path)):
            return reason
        copy = self._changes.files.get(path)
        if copy and not (copy.is_file() or self._link_target(path)):
            return "a link to something that the rule has not declared"
        if not os.path.exists(path):
            return CONFLICT if copy and path in self._sent else None
        if os.path.isdir(path):
            return CONFLICT if copy and not self._is_duplicate(path) else None
        if self._sent.get(path) == stamp(os.stat(path)):
            return None if os.access(path, os.W_OK) else "write-protected"
        return None if self._is_duplicate(path) else CONFLICT

    def apply(self, paths: set[str], backups: Path) -> None:
        """Make the undeclared changes to `paths`. The user's files that they replace are copied to `backups`."""
        replaced = {}
        duplicates = {path: "identical" for path in paths if self._is_duplicate(path)}
        # A folder comes after its files.
        for path in sorted(paths - duplicates.keys(), reverse=True):
            if os.path.isfile(path) and path not in self._folder.products and not self._is_unchanged(path):
                backup = backups / os.path.relpath(path, os.path.commonpath(self._folder.roots))
                backup.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(path, backup)
                replaced[path] = "deleted" if path in self._changes.deleted else "changed"
            if path in self._changes.files:
                self.install(path, self._changes.files[path])
            elif path in self._changes.folders:
                os.makedirs(path, exist_ok=True)
            elif os.path.isfile(path):
                os.remove(path)
            else:
                with contextlib.suppress(OSError):  # It may have files that the job did not get.
                    os.rmdir(path)
        if duplicates:
            warn(f"several jobs have written {describe(duplicates)}; one copy is kept")
        if replaced:
            warn(f"undeclared changes to {describe(replaced)}; the earlier versions are in {os.path.relpath(backups)}")

    def install(self, path: str, copy: Path) -> None:
        """Put a file, a folder or a link in its place, if it has come back."""
        if any(each.is_symlink() for each in [copy, *copy.rglob("*")]):
            raise WorkflowError(f"the task has returned a symbolic link in place of {os.path.relpath(path)}")
        target = self._link_target(path)
        if not (target or copy.exists()):
            return
        os.makedirs(os.path.dirname(path), exist_ok=True)
        if os.path.islink(path) or (target and os.path.isfile(path)):
            os.remove(path)
        if target:
            os.symlink(target, path)
        elif copy.is_dir():
            shutil.copytree(copy, path, copy_function=shutil.move, dirs_exist_ok=True)
        else:
            shutil.move(copy, path)
        os.utime(path, follow_symlinks=False)  # The agent's clock may be behind.

    def _link_target(self, path: str) -> str | None:
        """Return what to link a path to, or `None` if it has to be a copy."""
        if not (given := self._changes.links.get(path)):
            return None
        parent = os.path.dirname(path)
        target = os.path.normpath(os.path.join(parent, given))
        # The checks of other paths would not hold if they led through this link.
        if target not in self._targets or path in self._parents:
            return None
        is_relative = not os.path.isabs(given) and os.path.realpath(parent) == parent
        return os.path.relpath(target, parent) if is_relative else target

    def _steps(self, path: str) -> list[Path]:
        """Return a path and its parents, as far as they are not the workflow's folder or above it."""
        steps = (Path(path), *Path(path).parents)
        return [step for step in steps if not any(is_within(root, str(step)) for root in self._folder.roots)]

    def _protection(self, path: str) -> str | None:
        steps = self._steps(path)
        for step in steps:
            is_at_top = str(step.parent) in self._folder.roots
            if reason := well_known(step):
                return reason
            if step.name.startswith(".") and is_at_top:
                return "hidden"
            if step.name.lower() in _LOADED_NAMES:
                return "code"
        suffix = Path(path).suffix.lower()
        is_profile = suffix == ".yaml" and any(step.name.lower() == "profiles" for step in steps)
        is_script = os.path.isfile(path) and (suffix in _SCRIPT_SUFFIXES or os.access(path, os.X_OK))
        is_code = path in self._folder.sources or suffix in _LOADED_SUFFIXES or is_profile or is_script
        return "code" if is_code and not self._is_unchanged(path) else None

    def _is_unchanged(self, path: str) -> bool:
        if path not in self._changes.files:
            return False
        if target := self._link_target(path):
            return os.path.islink(path) and os.readlink(path) == target
        copy = self._changes.files[path]
        return copy.is_file() and os.path.isfile(path) and filecmp.cmp(copy, path, shallow=False)

    def _is_duplicate(self, path: str) -> bool:
        """Return whether another job has created the same file, as tools do with the index of a shared input.

        If the rule itself names the file, it may have appended to it, and then both copies belong in it.
        """
        if path in self._sent or not self._is_unchanged(path):
            return False
        return os.path.islink(path) or os.path.getsize(path) == 0 or os.path.basename(path) not in self._code
