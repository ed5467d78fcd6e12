"""Jobs that consist of tasks, each with its own row, logs and files."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeVar
from urllib.parse import quote

from ..display import _display
from ..display._screen import plain
from ..errors import ConflictError, ForgeError, JobError, JobFailedError, NotFoundError, hints
from ..files import _blobs
from ..transport import _program
from ..transport._transport import Transport
from ._core import JobCore
from ._job import Job
from ._output import log_chunks

if TYPE_CHECKING:
    import pandas
    from typing_extensions import Self

T = TypeVar("T")

#: How much of a failed task's stderr, and how many causes of failure, an exception quotes.
STDERR_BYTES_MAX = 2000
CAUSES_MAX = 5
CANCELLED_TASKS_MAX = 4096
#: How the hub writes the floats that JSON lacks.
_NON_FINITE = ("NaN", "Infinity", "-Infinity")
#: Text that loses nothing as a number: no leading zeros, and no more digits than a float holds.
_NUMBER = re.compile(r"-?(0|[1-9]\d{0,14})(\.\d+)?([eE][-+]?\d{1,2})?")


@dataclass(frozen=True)
class Task:
    """One task of a job.

    Attributes
    ----------
    task : int
        Its number, from 0.
    state : str
        ``queued``, ``running``, ``succeeded``, ``failed`` or ``cancelled``.
    assurance : str or None
        ``confirmed``, ``unchecked``, ``disputed`` or ``recalled``, once it has succeeded or failed.
    params : dict of str to str
        Its parameters.
    fields : dict
        The JSON object in the last line of its stdout, if there is one.
    cause, detail : str or None
        Why it failed, as a code such as ``timeout`` and as a sentence.
    phase : str or None
        ``assigned``, ``fetching``, ``building``, ``running`` or ``delivering`` while it has an agent.
    live : dict or None
        Once its program has started and until the task ends: ``elapsed_ms``, ``time_left_ms``, the ``cpus`` and
        ``memory_bytes`` that it is using, and what it has ``reserved``.
    attempt : int or None
        The number of its current or last attempt, from 1.
    """

    task: int
    state: str
    params: dict[str, str]
    fields: dict[str, Any]
    cause: str | None = field(repr=False)
    detail: str | None = field(repr=False)
    exit_code: int | None = field(repr=False)
    signal: int | None = field(repr=False)
    duration_ms: int | None = field(repr=False)
    cpu_ms: int | None = field(repr=False)
    peak_memory_bytes: int | None = field(repr=False)
    agent: str | None = field(repr=False)
    phase: str | None = field(repr=False)
    live: dict[str, Any] | None = field(repr=False, compare=False)
    attempt: int | None = field(repr=False)
    assurance: str | None = field(repr=False, compare=False)
    _listed: list[dict[str, Any]] | None = field(repr=False, compare=False)
    _job: JobCore = field(repr=False, compare=False)

    @cached_property
    def digests(self) -> dict[str, str]:
        """The BLAKE3 digest of each of its output files, by path."""
        outputs = self._listed
        if outputs is None:
            outputs = self._job.transport.json("GET", f"{self._job.path}/tasks/{self.task}")["outputs"]
        return {output["path"]: output["digest"] for output in outputs if output["type"] == "file"}

    @property
    def outputs(self) -> list[str]:
        """The paths of its output files, for `read`."""
        return list(self.digests)

    def attempts(self) -> list[dict[str, Any]]:
        """Fetch the task's attempts, oldest first, each with its ``n``, ``agent``, ``outcome`` and ``detail``."""
        return list(self._job.transport.json("GET", f"/v1/shards/{self._job.id}.{self.task}")["attempts"])

    def log(self, stream: Literal["stdout", "stderr"] = "stdout", attempt: int | None = None) -> str:
        """Return what the task has printed so far, by default in its latest attempt."""
        return _read_log(self._job.transport, f"{self._job.path}/tasks/{self.task}/log", stream, only=attempt)

    def read(self, path: str) -> bytes:
        """Return the contents of one of its output files, verified against its digest."""
        if path not in self.digests:
            raise NotFoundError(f"task {self.task} has no output file `{path}`", "not_found")
        url = f"{self._job.path}/tasks/{self.task}/files/{quote(path)}"
        return _blobs.read(self._job.transport, url, self.digests[path]).getvalue()


_MEASUREMENTS = ("duration_ms", "cpu_ms", "peak_memory_bytes")
_COLUMNS = ("state", "cause", "detail", "exit_code", "signal", *_MEASUREMENTS, "agent", "assurance")


def _row(task: Task) -> dict[str, Any]:
    """Flatten a task. A parameter or field whose name is taken becomes ``params.NAME`` or ``fields.NAME``."""
    row: dict[str, Any] = {"task": task.task}
    for source, values in (("params", task.params), ("fields", task.fields)):
        for name, value in values.items():
            row[f"{source}.{name}" if name in row or name in _COLUMNS else name] = value
    return row | {name: getattr(task, name) for name in _COLUMNS}


class TaskTable(list[Task]):
    """A list of tasks that displays as a table."""

    #: Why the tasks were not the job's whole result when they were listed.
    _shortfall: ForgeError | None = None

    def to_pandas(self, *, partial: bool = False) -> pandas.DataFrame:
        """Return one row for each task, with its parameters, fields, state and measurements.

        A parameter whose values are all numbers becomes a numeric column, unless one has leading zeros.

        Parameters
        ----------
        partial : bool, optional
            Return the table even if the job has failed, was cancelled, is unfinished or has been recalled. Otherwise
            that raises. The table of an open job, or of the tasks in one state, needs this only after a recall.
        """
        if self._shortfall and not partial:
            raise self._shortfall.with_traceback(None)
        import pandas

        if not self:
            return pandas.DataFrame(columns=["task", *_COLUMNS]).set_index("task")
        frame = pandas.DataFrame([_row(task) for task in self]).set_index("task")
        for name in frame.columns[: len(self[0].params)]:
            if all(_NUMBER.fullmatch(str(value)) for value in frame[name]):
                frame[name] = [
                    int(text) if text.lstrip("-").isdigit() else float(text) for text in map(str, frame[name])
                ]
        return frame[[*(name for name in frame.columns if name not in _COLUMNS), *_COLUMNS]]

    def _repr_html_(self) -> str:
        brief = dict.fromkeys(("cause", "exit_code", "signal", "cpu_ms", "peak_memory_bytes"))
        if all(task.assurance in (None, "unchecked") for task in self):
            brief["assurance"] = None
        rows = [_row(task) | brief | {"state": _display.badge(task.state)} for task in self[: _display.ROWS_MAX]]
        return _display.table(rows, len(self))


class TaskCore(JobCore):
    """Explains the failure of a job by those of its tasks."""

    def error(self) -> JobError:
        error = super().error()
        if self.status.get("verification", {}).get("withheld"):
            error.detail += "; its unverified results are withheld"
        if not isinstance(error, JobFailedError) or not self.status["progress"]["failed"]:
            return error
        groups = self.transport.json("GET", f"{self.path}/tasks/summary")["failures"]
        lines = [error.detail]
        for group in groups[:CAUSES_MAX]:
            more = f" and {group['count'] - 1:,} more" if group["count"] > 1 else ""
            lines.append(f"  task {group['tasks'][0]}{more}: {group['detail']}")
        if groups:
            first = groups[0]["tasks"][0]
            row = self.transport.json("GET", f"{self.path}/tasks/{first}")
            error.fixes[:0] = withheld_hints(self.id, row)
            start = max(0, (row["stderr_bytes"] or 0) - STDERR_BYTES_MAX)
            if tail := _read_log(self.transport, f"{self.path}/tasks/{first}/log", "stderr", start).strip():
                lines += [f"stderr of task {first}:", *(f"  {line}" for line in tail.splitlines())]
        fixes = dict.fromkeys([*(hint for group in groups[:CAUSES_MAX] for hint in hints(group)), *error.fixes])
        return JobFailedError(plain("\n".join(lines)), error.code, fixes, self.id)


class TaskJob(Job[T]):
    """A job that runs your own program or function."""

    _core_class = TaskCore

    def tasks(self, state: str | None = None) -> TaskTable:
        """Return the tasks, or only those in one state, without waiting. This works after a failure too."""
        # The status is read first, because a job that finishes meanwhile does not make the earlier rows complete.
        is_part = self.status().get("open") or state is not None
        shortfall = self._core.recall_error() if is_part else self._core.shortfall()
        table = self._table(state)
        table._shortfall = shortfall  # noqa: SLF001
        return table

    def log(self, task: int = 0, stream: Literal["stdout", "stderr"] = "stdout", attempt: int | None = None) -> str:
        """Return what a task has printed so far. A gap in a log that exceeded `log_limit` is marked."""
        return _read_log(self._core.transport, f"{self._core.path}/tasks/{task}/log", stream, only=attempt)

    def machines_set_aside(self) -> list[dict[str, Any]]:
        """Return the machines on which the job's tasks failed while they succeeded elsewhere.

        Each has its ``agent``, its ``host`` and its error as ``detail``, and the ``task`` and ``attempt`` for `log`.
        """
        return list(self._core.transport.json("GET", f"{self._core.path}/tasks/summary").get("set_aside", []))

    def close(self) -> Self:
        """Close an open job, which then ends with its last task, and return it."""
        self._core.status = self._core.transport.json("POST", f"{self._core.path}/close", body={})
        return self

    def cancel_tasks(self, tasks: Iterable[int]) -> None:
        """Cancel some tasks or calls by number, while the others go on. Those that have finished keep their outcome."""
        numbers = [int(task) for task in tasks]
        for start in range(0, len(numbers), CANCELLED_TASKS_MAX):
            try:
                self._core.transport.request(
                    "POST",
                    f"{self._core.path}/tasks/cancel",
                    body={"tasks": numbers[start : start + CANCELLED_TASKS_MAX]},
                )
            except ConflictError:
                if not self.done():
                    raise

    def reproduce(self, task: int, folder: str | os.PathLike[str] | None = None) -> Path:
        """Put a task into a new folder with ``forge job reproduce``, and return the folder. This runs nothing.

        The folder is named after the task by default. Its ``run.sh`` needs no hub. To debug a call that you trust, run
        ``FOLDER/run.sh --sandbox off -- python3 -m pdb -c continue .forge/call.py`` in a terminal.
        """
        arguments = ["job", "reproduce", "-o", "json", f"{self.id}.{task}"]
        if folder is not None:
            arguments.append(os.path.abspath(folder))
        return Path(json.loads(_program.run(self._core.transport, arguments))["folder"])

    def _table(self, state: str | None) -> TaskTable:
        rows = self._core.transport.items(f"{self._core.path}/tasks", {"state": state})
        return TaskTable(self._task(row) for row in rows)

    def _task(self, row: Mapping[str, Any]) -> Task:
        copied = {name: row.get(name) for name in ("task", "params", "fields", "phase", "live", "attempt", *_COLUMNS)}
        values: dict[str, Any] = copied | {
            "_listed": row["outputs"] if len(row["outputs"]) == row["output_count"] else None
        }
        values["fields"] = {
            name: float(value) if value in _NON_FINITE else value for name, value in (values["fields"] or {}).items()
        }
        return Task(**values, _job=self._core)

    def _retry_request(self) -> dict[str, Any]:
        return {"failed_only": True}


def withheld_hints(job_id: str, row: Mapping[str, Any]) -> list[str]:
    """Say how to get the output that a task has left when it failed in a verified job, if there is any."""
    if not row.get("outputs_withheld"):
        return []
    return [f"unverified output is not delivered; the CLI can save each machine's copy of {job_id}.{row['task']}"]


def _read_log(transport: Transport, path: str, stream: str, offset: int = 0, only: int | None = None) -> str:
    text = bytearray()
    for chunk in log_chunks(transport, path, stream, offset, only=only):
        if chunk["restarted"]:
            text.clear()
        if chunk["omitted_bytes"]:
            text += f"\n[{chunk['omitted_bytes']:,} bytes omitted]\n".encode()
        text += chunk["data"]
    return text.decode(errors="replace")
