"""The working directory of a job: the workflow's folder without what other jobs are writing. All paths are absolute."""

import contextlib
import os
import re
import shutil
import time
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

from snakemake.io import is_flagged
from snakemake.sourcecache import LocalSourceFile

from forge_hub.files import _folder, _inputs
from forge_hub.files._private import IGNORE_FILE, refuse_secrets, well_known

from ._layout import Layout, is_within, is_within_any

#: A file that was changed less than this before the run, such as its log, may still be changing.
SETTLED_SECONDS = 60
#: The name that another job's output has while it is being downloaded.
_PARTIAL = re.compile(r"\.[0-9a-f]{16}\.part")


class Folder:
    """The working directory and the Snakefile's folder. Only the scheduler's thread changes it."""

    def __init__(self, workflow: Any, declared_bytes_max: int) -> None:
        self._dag = workflow.dag
        self._declared_bytes_max = declared_bytes_max
        self._settled_before = time.time() - SETTLED_SECONDS
        self._known_jobs: set[Any] = set()
        self._inputs: set[str] = set()
        #: The products that appear or disappear during this run.
        self._changing: set[str] = set()
        #: The outputs, logs and benchmarks of all jobs.
        self.products: set[str] = set()
        #: The Snakefiles, configuration files and scripts.
        self.sources = _sources(workflow)
        #: The text of each Snakefile at the start of the run, which later edits do not affect.
        self.snakefiles = {path: Path(path).read_text(encoding="utf-8") for path in _snakefiles(workflow)}
        self.roots = {os.getcwd(), *filter(os.path.isdir, [os.path.abspath(str(workflow.basedir))])}

    def refresh(self) -> None:
        """Take note of new jobs, such as those that follow a checkpoint."""
        for job in set(self._dag.jobs) - self._known_jobs:
            self._known_jobs.add(job)
            self._inputs.update(map(os.path.abspath, job.input))
            self.products.update(map(os.path.abspath, job.products()))
            if self._dag.needrun(job):
                self._changing.update(map(os.path.abspath, job.products()))

    def contains(self, path: str) -> bool:
        return any(is_within(path, root) for root in self.roots)

    def steps(self, path: str) -> list[Path]:
        """Return a path and its parents, as far as they are not the workflow's folder or above it."""
        steps = (Path(path), *Path(path).parents)
        return [step for step in steps if not any(is_within(root, str(step)) for root in self.roots)]

    def select(self, jobs: list[Any], layout: Layout, skipped: set[str]) -> tuple[set[str], dict[str, str]]:
        """Return what some jobs get without declaring it, and why other files are only placeholders."""
        upstream = self._upstream(jobs)
        withheld = {os.path.abspath(path): "temporary" for path in upstream if is_flagged(path, "temp")}
        # What other jobs are writing may or may not exist yet, here as in a local run.
        skipped = {*skipped, *self._changing.difference(map(os.path.abspath, upstream)), *self.roots}
        # A workflow's data is often far larger than a working directory may be, and each job needs little of it.
        declared = filter(self.contains, (self._inputs | self.products) - withheld.keys() - skipped)
        total_bytes = 0
        for size, path in sorted((os.path.getsize(path), path) for path in declared if os.path.isfile(path)):
            total_bytes += size
            if total_bytes > self._declared_bytes_max:
                withheld[path] = "beyond --forge-folder-mb"
        skipped.update(map(str, Path.home().resolve().glob(".*")))
        skipped.update(os.path.join(root, ".snakemake") for root in self.roots)

        def is_skipped(path: Path) -> bool:
            return str(path) in skipped or bool(_PARTIAL.fullmatch(path.name))

        paths = set()
        placeholders = {}
        for root in (Path(root) for root in self.roots if not layout.is_in_place(root)):
            found = _folder.select(root, keeps_links=False, is_skipped=is_skipped)
            sent = {}
            for name, source in found.files.items():
                steps = (source, *source.parents, source.resolve())
                reason = found.withheld.get(name) or next(filter(None, map(withheld.get, map(str, steps))), None)
                if reason:
                    placeholders[str(source)] = reason
                elif source.exists():
                    sent[name] = source
            _folder.check_size(root, sent)
            paths.update(map(str, sent.values()))
        return paths, placeholders

    def _upstream(self, jobs: list[Any]) -> list[Any]:
        """Return the products that are certain to be complete while these jobs run."""
        checkpoints = [job for job in self._known_jobs if job.is_checkpoint and self._dag.finished(job)]
        earlier = self._dag.bfs(self._dag.dependencies, *jobs)
        return [path for job in {*earlier, *checkpoints} for path in job.products()]

    def stage(self, stage: Path, layout: Layout, selected: set[str], sent: Collection[str]) -> list[str]:
        """Link a job's files into two folders, since a command line cannot hold them all, and return their options.

        `common` has the settled files among those `selected`, which are uploaded once for all jobs. `own` has the rest.
        """
        for part in ("common", "own"):
            (stage / part).mkdir(parents=True)
        # Every staged file has been named or checked, so the workflow's `.forgeignore` does not apply to them.
        (stage / IGNORE_FILE).write_text("!*\n")
        options = [f"--workdir={stage}/common", f"--input={stage}/own=."]
        for path in sent:
            place = layout.place(path)
            target = os.path.realpath(path)
            if os.path.basename(path) == IGNORE_FILE or (path not in selected and is_private(path)):
                options.append(f"--input={place}" if place == os.path.relpath(path) else f"--input={path}={place}")
            elif os.path.isdir(path):
                (stage / "own" / place).mkdir(parents=True, exist_ok=True)
            elif os.path.islink(path) and os.path.isfile(path) and target in sent:
                _entry(stage / "own", place).symlink_to(os.path.relpath(layout.place(target), Path(place).parent))
            elif path not in selected or (os.path.isfile(path) and is_within_any(path, self._changing)):
                _entry(stage / "own", place).symlink_to(path)
            elif os.path.isfile(path) and os.path.getmtime(path) > self._settled_before:
                shutil.copy2(path, _entry(stage / "own", place))  # An upload fails if its file changes.
            else:
                _entry(stage / "common", place).symlink_to(path)
        return options


def stage_placeholders(folder: Path, layout: Layout, paths: Iterable[str]) -> None:
    """Create sparse files without permissions, which `forge run` sends as placeholders."""
    for path in filter(os.path.isfile, paths):
        # Snakemake may delete a temporary file at any time.
        with contextlib.suppress(FileNotFoundError), _entry(folder, layout.place(path)).open("xb") as file:
            os.fchmod(file.fileno(), 0)
            file.truncate(os.path.getsize(path))


def _entry(folder: Path, place: str) -> Path:
    (folder / place).parent.mkdir(parents=True, exist_ok=True)
    return folder / place


def is_private(path: str) -> bool:
    """Return whether a path is, or leads into, credentials or version control."""
    target = Path(path).resolve()
    return any(well_known(step) for step in {Path(path), *Path(path).parents, target, *target.parents})


def contents(paths: Iterable[str]) -> set[str]:
    """Return the files and empty folders that travel if these paths are named as inputs."""
    suspicious: set[Path] = set()
    files = {file for path in filter(os.path.exists, paths) for file in _inputs.contents(Path(path), suspicious)}
    refuse_secrets([os.path.relpath(file) for file in suspicious - files])
    return set(map(str, files))


def stamp(path: str) -> str:
    """Return a text that changes whenever a file does. It is empty for anything else."""
    return f"{os.path.getsize(path)} {os.stat(path).st_mtime_ns}" if os.path.isfile(path) else ""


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
