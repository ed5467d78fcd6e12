"""Brings the files of a job that this process has submitted to the folder in which it would have run here."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Sequence, Set
from pathlib import Path

from ..errors import ConflictError, warn
from ..transport._transport import Transport
from . import _blobs, _changes, _saving
from ._private import quote
from ._saving import Entry


class WorkdirDestination:
    """Saves the changes of a job with a `workdir`, and of its retries, once each has ended."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._saved_jobs: set[str] = set()

    def has_saved(self, job_path: str) -> bool:
        return job_path in self._saved_jobs

    def save(self, transport: Transport, job_path: str) -> None:
        """Save the changes, unless that has been done."""
        with self._lock:
            if job_path in self._saved_jobs:
                return
            try:
                _changes.save(transport, self._folder, _changes.read(transport, job_path, "declared"))
            except ConflictError as error:
                # A file must not keep the job's values from their reader.
                warn("; ".join([error.detail, *error.fixes]))
            self._saved_jobs.add(job_path)


class OutputDestination:
    """Saves the `outputs` of one job's calls as their values arrive."""

    def __init__(self, folder: Path, declared: Sequence[str], hidden: Set[str]) -> None:
        self._folder = folder
        self._declared = declared
        #: The local files that calls do not see, because they match an output.
        self._hidden = hidden
        self.is_finished = False
        #: The last call that wrote each path.
        self._last: dict[str, int] = {}
        #: For each path, the versions that are not in their calls' folders, by call.
        self._merged: dict[str, dict[int, Entry]] = defaultdict(dict)
        self._differing: set[str] = set()
        self._has_replaced = False

    def save(self, transport: Transport, job_path: str, tasks: list[int]) -> None:
        """Put files where calls that ran here in order would, and keep differing versions in the calls' folders."""
        outputs = _blobs.in_parallel(lambda task: _saving.outputs_of(transport, job_path, task), tasks)
        had_differences = bool(self._differing)
        latest: dict[str, Entry] = {}
        written = set()
        rewritten = {entry["path"] for entries in outputs for entry in entries if entry["path"] in self._last}
        for task, entries in zip(tasks, outputs, strict=True):
            for entry in entries:
                self._record(task, entry)
                written.add(entry["path"])
                if self._last[entry["path"]] == task:
                    latest[entry["path"]] = entry
        versions = []
        for path in written & self._differing:
            versions += [(f"{task}/{path}", entry) for task, entry in self._merged[path].items()]
        summary = _saving.save(transport, self._folder, [*latest.items(), *versions], self._declared)
        # Values arrive in many parts, so replacements are reported once, and not those of the job's own files.
        replaced = set() if self._has_replaced else summary.replaced - rewritten
        self._has_replaced |= bool(replaced)
        summary._replace(replaced=replaced).print()
        for path in written & self._differing:
            del self._merged[path]
        if self._differing and not had_differences:
            copy, entry = versions[0]
            warn(
                f"several calls wrote `{entry['path']}`; the file has the last call's version, "
                f"and each version is also in its call's folder, such as `{copy}`"
            )

    def saved_paths(self) -> set[str]:
        return set(self._last)

    def finish(self) -> None:
        """Note that all outputs are saved. A call may have looked for the hidden files that none has written anew."""
        if not self.is_finished and self._hidden - self._last.keys():
            problem = f"existing files that match the outputs {quote(self._declared)} were not sent to the calls"
            warn(f"{problem}; if the calls need to read them, use `workdir`")
        self.is_finished = True

    def _record(self, task: int, entry: Entry) -> None:
        path = entry["path"]
        self._last[path] = max(task, self._last.get(path, task))
        self._merged[path][task] = entry
        if next(iter(self._merged[path].values()))["digest"] != entry["digest"]:
            self._differing.add(path)
