"""Moves a task's saved changes to the paths that they stand for. All paths are absolute.

`forge job result` cannot save them there itself, since a rule's outputs may be anywhere, and a conflict fails its job.
"""

import filecmp
import os
import shutil
import threading
from pathlib import Path

from forge_hub.files._changes import CODE_ENDINGS, has_unsent_files

from ._folder import Folder, is_private, stamp
from ._layout import Layout, is_within_any

#: Snakemake, Python or Make would load even a new file of this kind.
_LOADED_NAMES = {"snakefile", "makefile", "gnumakefile", ".forgeignore", ".rprofile", ".snakemake"}
_LOADED_SUFFIXES = {".smk", ".py", ".pyc", ".pth", ".so"}
#: A file of this kind may be created, but not changed.
_SCRIPT_ENDINGS = (*CODE_ENDINGS, ".rmd", ".rs", ".ipynb", ".xsh", ".hy", ".yaml", ".yml")
#: Held from the check of a job's changes to their end, so that two jobs cannot both replace one version of a file.
LOCK = threading.Lock()

#: By local path, the saved copy of a file or an empty folder, or the target of a link as a string.
Changes = dict[str, Path | str]


def read(saved: Path, layout: Layout, private: list[str]) -> Changes:
    """Return the changes in a saved folder, where `task.sh` has numbered the `private` products."""
    changes: Changes = {}
    for copy in saved.rglob("*"):
        place = copy.relative_to(saved)
        if place.parts[0] == "forge-private" and len(place.parts) > 1:
            place = Path(layout.place(private[int(place.parts[1])]), *place.parts[2:])
        if copy.is_symlink():
            changes[layout.local(place)] = layout.local(place.parent / copy.readlink())
        elif copy.is_file() or not any(copy.iterdir()):
            changes[layout.local(place)] = copy
    return changes


def apply(changes: Changes, folder: Folder, sent: dict[str, str], declared: set[str], products: set[str]) -> list[str]:
    """Apply changes, and describe any that are refused. Only `products` are kept then, so the job can run again."""
    targets = {*sent, *declared, *changes}
    targets |= {str(parent) for path in targets for parent in Path(path).parents if folder.contains(str(parent.parent))}
    refused = {}
    accepted = []
    for path, change in changes.items():
        is_edited = path in sent and sent[path] != stamp(path)
        if isinstance(change, str) and change not in targets and not is_within_any(change, products):
            refused[path] = "a link to something that the job was not sent"
        elif (
            isinstance(change, str)
            and not is_within_any(change, declared)
            and has_unsent_files(Path(), change, targets)
        ):
            refused[path] = "a link to a folder with files that the job was not sent"
        elif is_within_any(path, products):
            accepted.append(path)
        elif _is_present(path, change) and not is_edited:
            continue
        elif reason := _protection(path, folder):
            refused[path] = reason
        elif is_edited or (path not in sent and os.path.lexists(path)):
            refused[path] = "it was not sent, or has changed since"
        else:
            accepted.append(path)
    if refused:
        accepted = [path for path in accepted if is_within_any(path, products) and isinstance(changes[path], Path)]
    # In this order, nothing is written through a link that the task has returned.
    for path in sorted(accepted, key=lambda path: Path(path).parent.resolve(), reverse=True):
        _install(Path(path), changes[path])
    return [f"{os.path.relpath(path)!r} ({reason})" for path, reason in sorted(refused.items())]


def _is_present(path: str, change: Path | str) -> bool:
    if isinstance(change, str):
        return os.path.realpath(path) == os.path.realpath(change)
    if change.is_dir():
        return os.path.isdir(path)
    return os.path.isfile(path) and filecmp.cmp(change, path, shallow=False)


def _protection(path: str, folder: Folder) -> str | None:
    """Return why a path has to be declared to be changed. The agent may be dishonest."""
    if not folder.contains(path):
        return "outside the workflow's folder"
    if is_private(path) or (os.path.exists(path) and not os.access(path, os.W_OK)):
        return "private or write-protected"
    for step in [*folder.steps(path), *folder.steps(os.path.realpath(path))]:
        if step.name.startswith(".") and str(step.parent) in folder.roots:
            return "hidden"
        suffix = step.suffix.lower()
        is_loaded = step.name.lower() in _LOADED_NAMES or suffix in _LOADED_SUFFIXES or str(step) in folder.sources
        is_profile = step.name.lower() == "profiles" and path.lower().endswith(".yaml")
        is_script = step.is_file() and (step.name.lower().endswith(_SCRIPT_ENDINGS) or os.access(step, os.X_OK))
        if is_loaded or is_profile or is_script:
            return "code"
    return None


def _install(path: Path, change: Path | str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(change, Path) and change.is_dir():
        path.mkdir(exist_ok=True)
        return
    path.unlink(missing_ok=True)
    if isinstance(change, str):
        path.symlink_to(os.path.relpath(change, path.parent.resolve()))
    else:
        shutil.move(change, path)
    os.utime(path, follow_symlinks=False)  # The agent's clock may be behind.
