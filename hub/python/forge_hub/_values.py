"""A job that calls a Python function: reads its values while it runs, and raises its exceptions again."""

from __future__ import annotations

import contextlib
import itertools
import json
import linecache
import pickle
import re
import struct
import time
from collections.abc import Iterator, Mapping
from importlib.resources import files
from typing import Any, TypeVar, cast

from . import _environment, _pickling
from ._output import Output
from ._progress import Watch
from ._tasks import TaskJob
from ._transport import Transport
from .errors import AuthenticationError, CallError, JobCancelledError, JobError, hints

T = TypeVar("T")

#: The label of a job whose result is the value of its only call, and not a list.
SINGLE_CALL_LABEL = {"python-result": "value"}
#: How often the state of a job and the output of its running tasks are read.
REFRESH_SECONDS = 0.5

_FRAME = struct.Struct("<IIBBQ")
_RECORD = struct.Struct("<BQ")
_WITHOUT_VALUE, _CANCELLED = 2, 3
_RETURNED, _RAISED = 0, 1
_FRAME_WITHOUT_SOURCE = re.compile(r'^  File "(.+)", line (\d+), in .+\n(?!    )', re.MULTILINE)
#: Libraries often wrap this error in one of their own, so it may be anywhere in a traceback.
_MISSING_MODULE = re.compile(r"^ModuleNotFoundError: No module named '(\w+)'", re.MULTILINE)
_LATEST_FAILURES = {"state": "failed", "sort": "finished", "order": "desc"}
#: Rows of the hub's table of remedies, by cause. The record of a call has none, unlike the row of a task.
_REMEDIES = json.loads(files("forge_hub").joinpath("_remedies.json").read_bytes())
#: For code that works in the caller's process but not on a worker, by a pattern of the exception.
_EXCEPTION_FIXES = {
    "^FileNotFoundError": "a call cannot see your files; read them first, and pass their contents",
    "^ValueError: .*read-only": "a large array that several calls share is read-only; use `.copy()` in the function",
}


class PythonJob(TaskJob[T]):
    """The job of `Client.submit`, whose result is the call's value, or of `Client.map_async`, whose result is a list.

    While you wait for it, what the calls print is shown.
    """

    def __init__(
        self, transport: Transport, status: Mapping[str, Any], count: int | None = None, logs: bool = True
    ) -> None:
        super().__init__(transport, status)
        self._is_single = SINGLE_CALL_LABEL.items() <= status["labels"].items()
        self._known_count = count
        #: Whether the job is known to belong to the project of the API key.
        self._is_own = count is not None
        self._output = Output(transport, self.id, not self._is_single) if logs else None
        #: By item, in order of completion: its value, or its exception if it is in `_failed`.
        self._outcomes: dict[int, Any] = {}
        self._failed: set[int] = set()
        #: The outcome of the calls that the job never completed.
        self._job_error: JobError | None = None
        self._page_token: str | None = None
        self._is_read = False
        self._refreshed = time.monotonic()
        self._note = ""

    def result(
        self, timeout: float | None = None, *, progress: bool | None = None, return_exceptions: bool = False
    ) -> T:
        """Wait for all calls, and return their values. Ctrl-C stops waiting, and leaves the job running.

        Parameters
        ----------
        timeout : float, optional
            Seconds to wait. By default, there is no limit.
        progress : bool, optional
            Whether to show a progress bar. By default, terminals and notebooks get one after half a second.
        return_exceptions : bool
            Return the exception of a call that has no value in its place, instead of raising the first one.

        Raises
        ------
        Exception
            What the function raised. Its ``__cause__`` is a `CallError` with the remote traceback.
        CallError
            If a call crashed or exceeded a limit, or its exception or value could not be unpickled.
        JobFailedError, JobCancelledError
            If the job ended before all calls did.
        TimeoutError
            If they have not finished in time. They keep running.
        """
        with Watch(self.id, timeout, progress) as watch:
            while not self._is_read:
                self._read_page(watch, watch.next_wait())
        if not return_exceptions:
            own = (item for item in sorted(self._failed) if self._outcomes[item] is not self._job_error)
            first = next(own, None)
            if first is not None:
                raise self._outcomes[first].with_traceback(None)
        if self._job_error and not (return_exceptions and self._outcomes):
            raise self._job_error.with_traceback(None)
        values = [self._outcomes[item] for item in range(len(self._outcomes))]
        return cast(T, values[0] if self._is_single else values)

    def as_completed(
        self, timeout: float | None = None, *, progress: bool | None = None, return_exceptions: bool = False
    ) -> Iterator[tuple[int, Any]]:
        """Yield the position and the value of each call as soon as it has finished. The rest is as for `result`."""
        position = 0
        with Watch(self.id, timeout, progress) as watch:
            while not self._is_read or position < len(self._outcomes):
                if position == len(self._outcomes):
                    self._read_page(watch, watch.next_wait())
                for item in self._completed_since(position):
                    position += 1
                    if item in self._failed and not return_exceptions:
                        raise self._outcomes[item].with_traceback(None)
                    yield item, self._outcomes[item]
        if self._job_error and not self._outcomes:
            raise self._job_error.with_traceback(None)

    def status(self) -> dict[str, Any]:
        """Return the job as the REST API describes it now, with its progress, cost and request."""
        super().status()
        if self._is_read:
            self.wait(progress=False)
        return self._status

    def delete(self) -> None:
        """Delete a finished job from the hub, with its values."""
        self.status()
        super().delete()

    def _completed_since(self, position: int) -> list[int]:
        return list(itertools.islice(reversed(self._outcomes), len(self._outcomes) - position))[::-1]

    def _count(self) -> int:
        """Return the number of calls, which is known once no more values can follow."""
        if self._known_count is None:
            self._known_count = int(self.status()["metadata"].get("items", 0))
        return self._known_count

    def _check_project(self) -> None:
        """Refuse the pickles of other projects, whose jobs an operator's key can read too."""
        if self._is_own:
            return
        key_id, project = str(self._transport.context.key).split("_")[-2], self._status["project"]
        if self._transport.json("GET", f"/v1/keys/{key_id}")["project"] != project:
            detail = f"job {self.id} belongs to another project, and unpickling its values could run any code"
            raise AuthenticationError(detail, "forbidden", [f"if you trust project {project}, use one of its keys"])
        self._is_own = True

    def _read_page(self, watch: Watch, wait: float) -> None:
        """Add the outcomes of the next finished tasks. After an interruption, the same page is read again."""
        self._check_project()
        wait = max(0, min(wait, self._refreshed + REFRESH_SECONDS - time.monotonic()))
        query = {"page_token": self._page_token}
        page = self._transport.request("GET", f"{self._path}/values", query=query, wait=wait, deadline=watch.deadline)
        self._read_frames(memoryview(page.data), watch)
        if token := page.headers.get("Forge-Next-Page-Token"):
            self._page_token = token
            self._look_at_running(watch)
        else:
            self._fail_the_rest(watch)
        watch.bar.unit = "call"
        watch.bar.show(len(self._outcomes), self._known_count or self._status["progress"]["planned"], self._describe())

    def _look_at_running(self, watch: Watch) -> None:
        if time.monotonic() >= self._refreshed + REFRESH_SECONDS:
            self._status = self._transport.json("GET", self._path, deadline=watch.deadline)
            self._note = watch.note(self._status)
            if self._output and self._status["progress"]["running"]:
                self._output.follow(watch.bar.write, watch.deadline)
            self._refreshed = time.monotonic()

    def _describe(self) -> str:
        """Return what to say next to the progress bar."""
        if self._failed:
            error = self._outcomes[next(iter(self._failed))]
            example = error.code if isinstance(error, JobError) else type(error).__name__
            return f"{len(self._failed):,} failed ({example})"
        return "" if self._is_read else self._note

    def _fail_the_rest(self, watch: Watch) -> None:
        items = self._count()
        if len(self._outcomes) == items > 0 and not self._failed:
            # The hub records that a moment later, and a quick call should not have to wait for it.
            self._status["state"] = "succeeded"
        else:
            self._wait(watch)
        if len(self._outcomes) < items or not items:
            self._job_error = self._job_error or self._error()
            for item in range(items):
                if item not in self._outcomes:
                    self._fail(item, self._job_error)
        self._is_read = True

    def _read_frames(self, page: memoryview, watch: Watch) -> None:
        printed, offset = [], 0
        without_value: set[int] = set()
        tracebacks: dict[int, list[str]] = {}
        while offset < len(page):
            task, count, status, has_printed, size = _FRAME.unpack_from(page, offset)
            offset += _FRAME.size + size
            if status == _WITHOUT_VALUE:
                without_value.update(range(task, task + count))
            elif status == _CANCELLED:
                self._fail(
                    task, JobCancelledError(f"call {task} of job {self.id} was cancelled", "cancelled", job_id=self.id)
                )
            else:
                tracebacks[task] = self._read_records(range(task, task + count), page[offset - size : offset])
            if has_printed:
                printed.append(task)
        if without_value:
            for row in self._transport.items(f"{self._path}/tasks", _LATEST_FAILURES):
                if row["task"] in without_value:
                    without_value.remove(row["task"])
                    item = row["task"]
                    self._fail(item, self._call_error(item, row["cause"], f"failed: {row['detail']}", row))
                if not without_value:
                    break
        if printed and self._output:
            self._output.finish(printed, tracebacks, watch.bar.write)

    def _read_records(self, items: range, records: memoryview) -> list[str]:
        """Add the outcomes of a frame's calls, and return the tracebacks among them."""
        tracebacks, offset = [], 0
        for item in items:
            try:
                status, size = _RECORD.unpack_from(records, offset)
                offset += _RECORD.size + size
                contents = records[offset - size : offset]
                if status == _RETURNED:
                    self._outcomes[item] = _pickling.load(contents)
                elif status == _RAISED:
                    type_name, message, traceback, pickled = pickle.loads(contents)
                    tracebacks.append(traceback)
                    self._fail(item, self._raised(item, type_name, message, traceback, pickled))
                else:
                    failure = json.loads(bytes(contents))
                    self._fail(item, self._call_error(item, failure["cause"], f"failed: {failure['detail']}"))
            except Exception as cause:
                error = self._call_error(item, "unpickling", f"returned a value that cannot be unpickled: {cause!r}")
                error.__cause__ = cause
                self._fail(item, error)
        return tracebacks

    def _fail(self, item: int, error: Exception) -> None:
        self._outcomes[item] = error
        self._failed.add(item)

    def _raised(self, item: int, type_name: str, message: str, traceback: str, pickled: bytes | None) -> Exception:
        traceback = _FRAME_WITHOUT_SOURCE.sub(_add_source, traceback)
        error = self._call_error(item, "exception", f"raised {type_name}: {message}\n\n{traceback.rstrip()}")
        error.type_name, error.message, error.traceback = type_name, message, traceback
        error.fixes[:0] = [fix for text, fix in _EXCEPTION_FIXES.items() if re.search(text, f"{type_name}: {message}")]
        error.fixes[:0] = map(_environment.fix_for_missing, _MISSING_MODULE.findall(traceback)[-1:])
        with contextlib.suppress(Exception):
            # A remote `SystemExit` or `KeyboardInterrupt` must not end this process.
            if pickled is not None and isinstance(original := _pickling.load(pickled), Exception):
                # A frozen dataclass refuses plain assignment.
                BaseException.__setattr__(original, "__cause__", error)
                return original
        return error

    def _call_error(self, item: int, cause: str, what: str, row: Mapping[str, Any] | None = None) -> CallError:
        fixes = hints(row or _REMEDIES.get(cause, {}))
        if not self._is_single and self._known_count != 1:
            fixes.append(f'`hub.job("{self.id}").result(return_exceptions=True)` has the values of the other calls')
        subject = "the call" if self._is_single else f"call {item}"
        error = CallError(f"{subject} of job {self.id} {what}", cause, fixes, self.id)
        error.item = item
        return error


def _add_source(frame: re.Match[str]) -> str:
    """Add the line of a script or a notebook's cell to a frame of a traceback. The worker has only its bytecode."""
    line = linecache.getline(frame[1], int(frame[2])).strip()
    return f"{frame[0]}    {line}\n" if line else frame[0]
