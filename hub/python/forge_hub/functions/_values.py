"""A job that calls a Python function: reads its values while it runs, and raises its exceptions again.

The hub sends outcomes in *pages*. A page is a sequence of *frames*, each with a header and the *records* of a batch of
consecutive calls. A record has one call's value, exception or failure. `item` and `task` are both a call's number.
A *watch* is one wait for a job: its deadline, its progress bar, and the calls' own progress bars (`watch.live`).
"""

from __future__ import annotations

import io
import json
import struct
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

from ..display._progress import Watch
from ..errors import ForgeError, JobCancelledError, JobError, warn
from ..files import _blobs, _changes, _saving
from ..jobs._tasks import TaskJob
from ..transport import _waiting
from ..transport._transport import Transport
from . import _failures, _keywords, _returned
from ._core import PythonCore, python_core_of
from ._remote import RAISED, RECORD, RETURNED

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")

#: How often the state of a job and the output of its running tasks are read.
REFRESH_SECONDS = 0.5
#: Minimum size of a page that is received into the buffer of its reader.
_BUFFERED_BYTES_MIN = 1 << 20

_FRAME_HEADER = struct.Struct("<IIBBQ")
# Statuses of a frame.
_WITHOUT_VALUE = 2
_CANCELLED = 3
# Flags of a frame.
_HAS_PRINTED = 1
_HAS_DISCARDED_FILES = 2
_LATEST_FAILURES = {"state": "failed", "sort": "finished", "order": "desc"}


class Outcome(NamedTuple):
    """What a call returned, or else its exception."""

    item: int
    value: Any
    has_failed: bool


class PythonJob(TaskJob[T]):
    """The job of `Client.submit`, whose result is the call's value, or of `Client.map_async`, whose result is a list.

    While you wait for it, what the calls print is shown.
    """

    _core_class = PythonCore
    _core: PythonCore

    def __init__(self, transport: Transport, status: Mapping[str, Any]) -> None:
        super().__init__(transport, status)
        #: Guards the reader, which the thread of a cancelled ``await`` may still be using.
        self._reader_lock = threading.RLock()
        #: What `result` has read so far.
        self._reader = Reader(self._core)
        self._outcomes: dict[int, Outcome] = {}

    def result(
        self,
        timeout: float | None = None,
        *,
        progress: bool | None = None,
        return_exceptions: bool | None = None,
        partial: bool = False,
    ) -> T:
        """Wait for all calls, and return their values. Ctrl-C stops waiting, and leaves the job running.

        Parameters
        ----------
        timeout : float, optional
            Seconds to wait. By default, there is no limit.
        progress : bool, optional
            Whether to show a progress bar. By default, terminals and notebooks get one after half a second.
        return_exceptions : bool, optional
            Return the exception of a call that has no value in its place, instead of raising the first one. This and
            `progress` override the options of the same names.
        partial : bool, optional
            Return the values even if they have been recalled. This also turns on `return_exceptions` by default.

        Raises
        ------
        Exception
            What the function raised. Its ``__cause__`` is a `CallError` with the remote traceback.
        CallError
            If a call crashed or exceeded a limit, or its exception or value could not be unpickled.
        JobFailedError, JobCancelledError
            If the job ended before all calls did.
        JobRecalledError
            If the values may be wrong.
        AuthenticationError
            If the job is another user's. See `trust` in `Client.job`.
        TimeoutError
            If they have not finished in time. They keep running.
        """
        if return_exceptions is None:
            return_exceptions = partial or self._core.returns_exceptions
        with self._watch(timeout, progress) as watch:
            while not self._reader.has_ended:
                self._advance(watch, watch.next_wait(), partial)
            if partial:
                # The hub has not objected to a recall, so only the status can tell a later call about one.
                with _waiting.until(watch.deadline):
                    self.status()
        self._core.check_recall(partial)
        outcomes = [self._outcomes[item] for item in range(len(self._outcomes))]
        job_error = self._reader.job_error
        if not return_exceptions:
            # Unfinished calls have `job_error` as their outcome. Prefer a call's own exception, which says more.
            for _, error, has_failed in outcomes:
                if has_failed and error is not job_error:
                    raise error.with_traceback(None)
        is_job_error_returned = return_exceptions and bool(outcomes)
        if job_error and not is_job_error_returned:
            raise job_error.with_traceback(None)
        values = [outcome.value for outcome in outcomes]
        return cast(T, values[0] if self._core.is_single else values)

    def as_completed(
        self,
        timeout: float | None = None,
        *,
        progress: bool | None = None,
        return_exceptions: bool | None = None,
        partial: bool = False,
    ) -> Iterator[tuple[int, Any]]:
        """Yield the position and the value of each call as soon as it has finished. The rest is as for `result`.

        Values are downloaded as you go and are not kept, so they need not fit into memory together.
        """
        reader = Reader(self._core)
        if return_exceptions is None:
            return_exceptions = partial or self._core.returns_exceptions
        with self._watch(timeout, progress) as watch:
            while not reader.has_ended:
                for item, value, has_failed in reader.read(watch, watch.next_wait(), partial=partial):
                    if has_failed and not return_exceptions:
                        raise value.with_traceback(None)
                    watch.live.make_way()
                    yield item, value
        self._core.check_recall(partial)
        if reader.job_error and not self._core.count():
            # The job has no calls, so no outcome has carried its error.
            raise reader.job_error

    def add(
        self, function: Callable[..., Any], items: Iterable[Any], /, *more_items: Iterable[Any], **kwargs: Any
    ) -> range:
        """Add calls to an open job, and return their positions in its result. The arguments are those of `Runner.map`.

        The calls have the job's options, environment variables, packages and `inputs`. As with `retry`, those files
        are read again, unless you have attached to the job: then the calls get the ones that its first calls shared.

        Examples
        --------
        >>> job = hub.options(open=True).map_async(simulate, [0.1, 0.5])
        >>> job.add(simulate, [0.3])
        range(2, 3)
        >>> job.close().result()
        """
        function = _keywords.bind(function, kwargs)
        return cast(range, self._core.caller.add(self._core, function, (items, *more_items)))

    def retry(self, function: Callable[..., Any] | None = None, /, **options: Any) -> Self:
        """Wait for the job, and start one that repeats the calls that did not succeed. Its result has all values.

        The calls keep their arguments, and get your code and variables as they are now.

        Parameters
        ----------
        function : callable, optional
            The corrected function. By default, it is the one that now has the name of the job's function.
        **options
            What to change: `inputs`, `workdir`, `packages`, and the options of `Job.retry`.
        """
        from .repeating import _retry

        if job := _retry.retry(self, function, options):
            return cast("Self", job)
        # This process lacks the calls' code, so they are repeated as they were submitted.
        return super().retry(**options)

    def status(self) -> dict[str, Any]:
        """Return the job as the REST API describes it now, with its progress, cost and request."""
        super().status()
        if self._core.has_read_all_outcomes:
            self.wait(progress=False)
        return self._core.status

    def delete(self) -> None:
        """Delete a finished job from the hub, with its values."""
        self.status()
        super().delete()

    def _follow(self, watch: Watch) -> None:
        """Wait for the job's end, and show what its calls print, unless that was shown while their values were read."""
        if self._core.output is None or self._core.has_read_all_outcomes:
            self._core.wait(watch)
            return
        while not self._core.finished():
            self._core.poll(watch, watch.next_wait(REFRESH_SECONDS))
            self._core.output.show_latest_finished(self._core.finished())
            if self._core.status["progress"]["running"]:
                self._core.output.show_running()
            watch.live.show(self._core.output.live_lines())

    def _advance(self, watch: Watch, wait: float, partial: bool = False) -> bool:
        """Read further outcomes for `result`, unless another thread does. Return whether all have been read."""
        if self._reader_lock.acquire(timeout=wait):
            try:
                if not self._reader.has_ended:
                    self._reader.read(watch, wait, self._outcomes, partial=partial)
            finally:
                self._reader_lock.release()
        return self._reader.has_ended

    def _save(self, folder: Path, partial: bool) -> None:
        """Download the changes to the job's working directory or, if it has none, the output files of its calls."""
        if self._core.is_in_place:
            raise ForgeError("with `local()`, calls write straight to your folder, so there is nothing to download")
        self._core.check_recall(partial)
        self._core.warn_of_doubts()
        request = self._core.status.get("request") or self.status()["request"]
        if request["spec"].get("workdir"):
            _changes.save(self._core.transport, folder, _changes.read(self._core.transport, self._core.path))
            return
        tasks = [row["task"] for row in self._core.transport.items(f"{self._core.path}/tasks") if row["output_count"]]
        entries = [(entry["saved_path"], entry) for outputs in self._outputs(tasks) for entry in outputs]
        if not entries:
            warn(f"no files were saved to {folder}: job {self.id} has no output files; use the option `outputs`")
        _saving.save(self._core.transport, folder, entries).print()

    def _outputs(self, tasks: list[int]) -> list[list[_saving.Entry]]:
        return _blobs.in_parallel(lambda task: _saving.outputs_of(self._core.transport, self._core.path, task), tasks)

    def _retried(self, status: Mapping[str, Any]) -> Self:
        job = super()._retried(status)
        self._core.copy_local_state_to(python_core_of(job))
        return job


class _ItemSet:
    """A set of item numbers that stores only its gaps, because an executor's job can go on for ever."""

    def __init__(self) -> None:
        self._end = 0
        self._gaps: set[int] = set()

    def add(self, item: int) -> None:
        if item < self._end:
            self._gaps.discard(item)
            return
        if item > self._end:
            self._gaps.update(range(self._end, item))
        self._end = item + 1

    def __contains__(self, item: int) -> bool:
        return item < self._end and item not in self._gaps

    def __len__(self) -> int:
        return self._end - len(self._gaps)


class Reader:
    """Reads the outcomes of a job's calls once, in order of completion.

    Attributes
    ----------
    has_ended : bool
        Whether the last page has been read.
    job_error : JobError or None
        The outcome of the calls that the job never completed.
    """

    def __init__(self, job: PythonCore) -> None:
        self._job = job
        self.has_ended = False
        self.job_error: JobError | None = None
        self._page_token: str | None = None
        #: Reused for each large page, because touching new memory costs more than receiving the bytes.
        self._buffer = bytearray()
        self._items_read = _ItemSet()
        self._failed_count = 0
        #: The error code or the exception's class name of the first failed call.
        self._first_failure = ""
        self._status_fetched_at = time.monotonic()
        #: What the job was waiting for when its status was last fetched, for the progress bar.
        self._waiting_note = ""

    def read(
        self, watch: Watch, wait: float, collect_into: dict[int, Outcome] | None = None, *, partial: bool = False
    ) -> list[Outcome]:
        """Return the next outcomes, after waiting up to `wait` seconds for some.

        The outcomes are also stored in `collect_into`, by item, before the reader advances to the next page. So an
        interruption loses nothing: the same page is read again.

        Unless `partial` is set, the hub refuses the values of a recalled job, which raises `JobRecalledError`.
        """
        with _waiting.until(watch.deadline):
            self._job.check_trust()
            self._refresh_status_if_due(watch)
            outcomes, next_page_token = self._read_page(wait, partial)
            if not next_page_token:
                outcomes += self._finish(watch)
            if collect_into is not None:
                collect_into |= {outcome.item: outcome for outcome in outcomes}
            self._page_token = next_page_token
            self.has_ended = not next_page_token
            self._show_progress(watch)
            return outcomes

    def _read_page(self, wait: float, partial: bool) -> tuple[list[Outcome], str | None]:
        """Download a page of outcomes and their output files. Return the outcomes and the next page's token."""
        job = self._job
        seconds_until_refresh = max(0, self._status_fetched_at + REFRESH_SECONDS - time.monotonic())
        wait = min(wait, seconds_until_refresh)
        page, headers = job.transport.retrying(lambda node: self._download(node, wait, partial))
        outcomes = self._read_frames(page, headers.get("Forge-Value-Digest"))
        self._count(outcomes)
        if job.destination:
            job.destination.save(job.transport, job.path, [item for item, _, has_failed in outcomes if not has_failed])
        return outcomes, headers.get("Forge-Next-Page-Token")

    def _finish(self, watch: Watch) -> list[Outcome]:
        """After the last page, save the working directory, and return an error for each call without an outcome."""
        self._buffer = bytearray()
        missing = self._fail_missing_calls(watch)
        self._job.save_changes()
        if self._job.destination:
            self._job.destination.finish()
        return missing

    def _count(self, outcomes: list[Outcome]) -> None:
        """Note which calls have an outcome and how many have failed. A call that is read again counts once."""
        for item, value, has_failed in outcomes:
            if has_failed and item not in self._items_read:
                kind = str(value.code) if isinstance(value, ForgeError) else type(value).__name__
                self._first_failure = self._first_failure or kind
                self._failed_count += 1
            self._items_read.add(item)

    def _show_progress(self, watch: Watch) -> None:
        job = self._job
        watch.bar.unit = "call"
        progress = job.status["progress"]
        # A verified job's values arrive only at its end.
        done = progress["succeeded"] + progress["failed"] if "verification" in job.status else len(self._items_read)
        watch.bar.show(done, job.known_count or progress["total"], self._describe())
        if job.output:
            watch.live.show(job.output.live_lines())

    def _download(self, node: str, wait: float, partial: bool) -> tuple[memoryview, Mapping[str, str]]:
        """Return the next page, which is valid until the next download, and its headers."""
        job = self._job
        query = {"page_token": self._page_token, "partial": "true" if partial else None}
        with job.transport.send(node, "GET", f"{job.path}/values", query=query, wait=wait, stream=True) as response:
            size = int(response.headers.get("Content-Length", 0))
            if size < _BUFFERED_BYTES_MIN or "Content-Encoding" in response.headers:
                self._buffer = bytearray()
                return memoryview(response.data), response.headers
            # Consecutive large, uncompressed pages share a buffer, which is faster than allocating each.
            if size > len(self._buffer):
                self._buffer = bytearray(size)
            page = memoryview(self._buffer)
            end = 0
            for chunk in response.stream(_blobs.CHUNK_BYTES):
                page[end : end + len(chunk)] = chunk
                end += len(chunk)
            return page[:end], response.headers

    def _refresh_status_if_due(self, watch: Watch) -> None:
        """From the second page on, refresh the job's status and its running tasks' output now and then."""
        job = self._job
        if self._page_token and time.monotonic() >= self._status_fetched_at + REFRESH_SECONDS:
            job.fetch_status()
            self._waiting_note = watch.note(job.status)
            if job.output and job.status["progress"]["running"]:
                job.output.show_running()
            self._status_fetched_at = time.monotonic()

    def _describe(self) -> str:
        """Return what to say next to the progress bar."""
        if self._failed_count:
            return f"{self._failed_count:,} failed ({self._first_failure})"
        return "" if self.has_ended else self._waiting_note

    def _fail_missing_calls(self, watch: Watch) -> list[Outcome]:
        """After the last page, wait for the job's end, and return its error for each call that has no outcome."""
        job = self._job
        count = job.count()
        has_all_outcomes = count > 0 and len(self._items_read) == count
        if has_all_outcomes and not self._failed_count and "verification" not in job.status:
            # The hub marks the job as succeeded a moment later, and a quick call should not have to wait for that.
            job.status["state"] = "succeeded"
        else:
            job.wait(watch)
        job.has_read_all_outcomes = True
        job.warn_of_doubts()  # Such as checks that verification has skipped.
        if has_all_outcomes:
            return []
        self.job_error = job.error()
        return [Outcome(item, self.job_error, has_failed=True) for item in range(count) if item not in self._items_read]

    def _read_frames(self, page: memoryview, last_digest: str | None) -> list[Outcome]:
        """Return the outcomes in a page, and show what their calls have printed.

        `last_digest` is the expected checksum of the last frame's records. The hub sends it if that frame holds a large
        value, which the hub has not checked itself.
        """
        job = self._job
        outcomes = []
        tasks_with_output = []
        offset = 0
        without_value: set[int] = set()
        tracebacks: dict[int, list[str]] = {}
        while offset < len(page):
            task, count, status, flags, size = _FRAME_HEADER.unpack_from(page, offset)
            offset += _FRAME_HEADER.size + size
            if status == _WITHOUT_VALUE:
                without_value.update(range(task, task + count))
            elif status == _CANCELLED:
                error = JobCancelledError(f"call {task} of job {job.id} was cancelled", "cancelled", job_id=job.id)
                outcomes.append(Outcome(task, error, True))
            else:
                records = page[offset - size : offset]
                is_last_frame = offset >= len(page)
                if last_digest and is_last_frame and _blobs.digest_of(records) != last_digest:
                    problem = f"checksum mismatch in the value of call {task} of job {job.id}"
                    raise ForgeError(problem, "digest_mismatch")
                outcomes += self._read_records(range(task, task + count), records, tracebacks.setdefault(task, []))
            if flags & _HAS_DISCARDED_FILES:
                job.warn_of_discarded()
            if flags & _HAS_PRINTED:
                tasks_with_output.append(task)
        if without_value:
            outcomes += self._look_up_failures(without_value)
        if tasks_with_output and job.output:
            # The exceptions carry these tracebacks, so they are left out of the output.
            hidden = {task: texts for task, texts in tracebacks.items() if texts}
            job.output.show_finished(tasks_with_output, hidden)
        return outcomes

    def _look_up_failures(self, items: set[int]) -> list[Outcome]:
        """Return the errors of calls that have no record, from the job's table of tasks."""
        outcomes: dict[int, Outcome] = {}
        for row in self._job.transport.items(f"{self._job.path}/tasks", _LATEST_FAILURES):
            if row["task"] in items:
                outcomes[row["task"]] = Outcome(row["task"], _failures.error_from_row(self._job, row), True)
            if len(outcomes) == len(items):
                break
        return list(outcomes.values())

    def _read_records(self, items: range, records: memoryview, tracebacks: list[str]) -> list[Outcome]:
        """Return the outcomes of a frame's calls, and append the traceback of each exception to `tracebacks`."""
        outcomes = []
        offset = 0
        for item in items:
            try:
                status, size = RECORD.unpack_from(records, offset)
                offset += RECORD.size + size
                outcomes.append(self._read_record(item, status, records[offset - size : offset], tracebacks))
            except (Exception, SystemExit) as cause:
                problem = f"returned a value that cannot be unpickled: {cause!r}"
                error = _failures.call_error(self._job, item, "unpickling", problem)
                error.__cause__ = cause
                outcomes.append(Outcome(item, error, True))
        return outcomes

    def _read_record(self, item: int, status: int, contents: memoryview, tracebacks: list[str]) -> Outcome:
        """Return what a call has returned or raised, or else why its worker has failed."""
        if status == RETURNED:
            return Outcome(item, _returned.load(self._job, contents), False)
        if status == RAISED:
            type_name, message, traceback, pickled = _failures.PlainUnpickler(io.BytesIO(contents)).load()
            tracebacks.append(traceback)
            return Outcome(item, _failures.raised(self._job, item, type_name, message, traceback, pickled), True)
        failure = json.loads(bytes(contents))
        error = _failures.call_error(self._job, item, failure["cause"], f"failed: {failure['detail']}")
        return Outcome(item, error, True)
