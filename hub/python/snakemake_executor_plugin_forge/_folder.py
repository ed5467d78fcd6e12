"""Chooses the files of the workflow's folder that a job gets without declaring them. All paths are absolute."""

import os
import re
import stat
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from snakemake.io import is_flagged
from snakemake.sourcecache import LocalSourceFile

from forge_hub.files._private import IGNORE_FILE, NAMED_MAX, InputFilter, is_version_control

from ._forge import warn
from ._layout import is_within

#: The most files and folders that are considered for one job.
ENTRIES_MAX = 5000
#: A file that was changed less than this before the run, such as its log, may still be changing.
SETTLED_SECONDS = 60
#: What Snakemake and Python keep for themselves.
_BOOKKEEPING = {".snakemake", "__pycache__", IGNORE_FILE}
#: The entries by which a virtual environment and a conda environment are recognised.
_INSTALLATIONS = {"pyvenv.cfg", "conda-meta"}
#: A task's file cannot have a backslash, a control character or bytes that are not UTF-8 in its name.
_UNSUPPORTED = re.compile("[\\\\\x00-\x1f\x7f-\x9f\ud800-\udfff]")
_UNORDERED = "temporary, or an output of a job that this one does not depend on"


@dataclass
class Selection:
    files: dict[str, os.stat_result] = field(default_factory=dict)
    folders: list[str] = field(default_factory=list)
    #: The reason for each path that is not sent.
    left_out: dict[str, str] = field(default_factory=dict)
    #: Paths that exceed a limit. The task has broken links in their place, so that a glob does not just miss them.
    excess: list[str] = field(default_factory=list)


class Folder:
    """The working directory and the Snakefile's folder. Only the scheduler's thread changes it."""

    def __init__(self, workflow: Any, bytes_max: int, list_path: Path) -> None:
        self._dag = workflow.dag
        self._bytes_max = bytes_max
        self._settled_before = time.time() - SETTLED_SECONDS
        self._filter = InputFilter()
        self._admitted: dict[str, bool] = {}
        self._known_jobs: set[Any] = set()
        #: The products that appear or disappear during this run.
        self._changing: set[str] = set()
        self._reported: set[str] = set()
        self._list_path = list_path
        list_path.unlink(missing_ok=True)
        #: The outputs, logs and benchmarks of all jobs.
        self.products: set[str] = set()
        #: The Snakefiles, configuration files and scripts.
        self.sources = _sources(workflow)
        #: The text of each Snakefile at the start of the run, which later edits do not affect.
        self.snakefiles = {path: Path(path).read_text(encoding="utf-8") for path in _snakefiles(workflow)}
        folders = {os.getcwd(), *filter(os.path.isdir, [os.path.abspath(str(workflow.basedir))])}
        self.roots = sorted(folders, key=len, reverse=True)

    def refresh(self) -> None:
        """Take note of new jobs, such as those that follow a checkpoint."""
        for job in set(self._dag.jobs) - self._known_jobs:
            self._known_jobs.add(job)
            products = set(map(os.path.abspath, job.products()))
            self.products |= products
            if self._dag.needrun(job):
                self._changing |= products

    def contains(self, path: str) -> bool:
        return any(is_within(path, root) for root in self.roots)

    def is_settled(self, path: str, status: os.stat_result) -> bool:
        return status.st_mtime < self._settled_before and path not in self._changing

    def select(self, jobs: list[Any], is_skipped: Callable[[str], bool]) -> Selection:
        """Return the smallest files that fit the limit."""
        selection = self._scan(self._upstream(jobs), is_skipped)
        total_bytes = 0
        for size, path in sorted((status.st_size, path) for path, status in selection.files.items()):
            total_bytes += size
            if total_bytes > self._bytes_max:
                del selection.files[path]
                selection.left_out[path] = f"the folder exceeds --forge-folder-mb={self._bytes_max // 10**6}"
                selection.excess.append(path)
        return selection

    def report(self, left_out: dict[str, str]) -> None:
        """Name each path that is left out, once. Outputs are only listed, since most jobs lack most of them."""
        new = {path: reason for path, reason in left_out.items() if path not in self._reported}
        self._reported.update(new)
        with self._list_path.open("a", errors="backslashreplace") as file:
            file.writelines(f"{os.path.relpath(path)}\t{reason}\n" for path, reason in sorted(new.items()))
        if notable := {path: reason for path, reason in new.items() if path not in self.products}:
            warn(self.explain(notable))

    def explain(self, left_out: dict[str, str]) -> str:
        fix = f"a rule that needs one has to list it under `input:` (all are in {os.path.relpath(self._list_path)})"
        return f"not sent: {describe(left_out)}; {fix}"

    def _upstream(self, jobs: list[Any]) -> set[str]:
        """Return the products that are certain to be complete, and to stay, while these jobs run."""
        checkpoints = [job for job in self._known_jobs if job.is_checkpoint and self._dag.finished(job)]
        earlier = self._dag.bfs(self._dag.dependencies, *jobs)
        products = (path for job in {*earlier, *checkpoints} for path in job.products())
        return {os.path.abspath(path) for path in products if not is_flagged(path, "temp")}

    def _scan(self, upstream: set[str], is_skipped: Callable[[str], bool]) -> Selection:
        """Walk the folders from the top, following links, until `ENTRIES_MAX` is reached."""
        found = Selection()
        room = ENTRIES_MAX
        pending = deque((root, root) for root in self.roots if not is_skipped(root))
        while pending:
            folder, root = pending.popleft()
            try:
                names = set(os.listdir(folder)) - _BOOKKEEPING
            except OSError as error:
                found.left_out[folder] = error.strerror
                continue
            paths = {os.path.join(folder, name) for name in names}
            paths = {path for path in paths if path not in self.roots and not is_skipped(path)}
            unordered = (paths & self._changing) - upstream
            found.left_out |= dict.fromkeys(unordered, _UNORDERED)
            paths -= unordered
            if names & _INSTALLATIONS and folder != root:
                found.left_out[folder] = "installed software"
            elif len(paths) > room:
                found.left_out[folder] = f"the folder has more than {ENTRIES_MAX} entries"
                found.excess.append(folder)
            else:
                room -= len(paths)
                found.folders.append(folder)
                for path in sorted(paths):
                    if self._visit(path, root, found):
                        pending.append((path, root))
        return found

    def _visit(self, path: str, root: str, found: Selection) -> bool:
        """Record an entry, and return whether it is a folder to descend into."""
        parent, name = os.path.split(path)
        if is_version_control(name):
            return False
        if path not in self._admitted:
            is_personal = name.startswith(".") and parent == os.path.realpath(os.path.expanduser("~"))
            self._admitted[path] = not is_personal and self._filter.admits(Path(path), Path(root))
        try:
            status = os.stat(path)
        except OSError as error:
            found.left_out[path] = error.strerror
            return False
        if not self._admitted[path]:
            found.left_out[path] = f"private, or listed in {IGNORE_FILE}"
        elif _UNSUPPORTED.search(name):
            found.left_out[path] = "unsupported name"
        elif stat.S_ISREG(status.st_mode) and os.access(path, os.R_OK):
            found.files[path] = status
        elif not stat.S_ISDIR(status.st_mode):
            found.left_out[path] = "not a readable file"
        elif is_within(os.path.realpath(parent), os.path.realpath(path)):
            found.left_out[path] = "a link to a folder that contains it"
        else:
            return True
        return False


def describe(reasons: dict[str, str]) -> str:
    """Name the first few paths for each reason."""
    groups = []
    for reason in sorted(set(reasons.values())):
        paths = sorted(path for path, why in reasons.items() if why == reason)
        names = ", ".join(f"`{repr(os.path.relpath(path))[1:-1]}`" for path in paths[:NAMED_MAX])
        more = f" and {len(paths) - NAMED_MAX} more" if len(paths) > NAMED_MAX else ""
        groups.append(f"{names}{more} ({reason})")
    return "; ".join(groups)


def scripts(rules: Iterable[Any]) -> set[str]:
    """Return the local scripts and notebooks of some rules."""
    local = (rule for rule in rules if isinstance(rule.basedir, LocalSourceFile))
    paths = (
        os.path.join(rule.basedir.get_path_or_uri(secret_free=True), str(rule.script or rule.notebook or ""))
        for rule in local
    )
    return set(filter(os.path.isfile, map(os.path.abspath, paths)))


def start_folder(workflow: Any) -> str:
    """Return the folder in which Snakemake began to read the Snakefile, before any `workdir:`."""
    return os.getcwd() if workflow.overwrite_workdir else workflow.workdir_init


def _snakefiles(workflow: Any) -> list[str]:
    local = (file for file in workflow.included if isinstance(file, LocalSourceFile))
    paths = (os.path.abspath(file.get_path_or_uri(secret_free=True)) for file in local)
    return list(filter(os.path.isfile, paths))


def _sources(workflow: Any) -> set[str]:
    """Return the workflow's source files. Snakemake's own list needs Git, and has no size limit."""
    paths = [*_snakefiles(workflow), *workflow.configfiles]
    paths += [os.path.join(start_folder(workflow), path) for path in workflow.configfiles]
    return {*filter(os.path.isfile, map(os.path.abspath, paths)), *scripts(workflow.rules)}
