"""An executor's queue of calls, and threads that add them to an open job, read its values and keep it open.

As in a process pool, a call waits on this side until a worker is about to be free. So cancelling it needs no network
and cannot come too late, and a future is *running* from the moment at which its call is released.

If the job is closed or deleted while this process sleeps, further calls go to a new one.

A call passes through these states:

blocked
    A job among its arguments has not finished. An open job cannot gain dependencies, so the call is held here.
waiting
    It is ready, and can still be cancelled.
running
    It has been *released* to the sending thread. It is also *unsent* until that thread takes it.

The *window* is the number of calls that may be running. A queue is *broken* once it has been aborted.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import os
import sys
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures.process import BrokenProcessPool
from typing import Any, NamedTuple

from ..display._progress import Watch
from ..errors import ConflictError, ForgeError, NotFoundError, calling_line, warn, warning_origin
from ..files._private import quote
from ..functions._calls import Caller, Sender
from ..functions._core import PythonCore, python_core_of
from ..functions._pickling import Packed
from ..functions._values import REFRESH_SECONDS, Outcome, Reader
from ..functions._workers import WorkerGroup
from ..jobs import _options
from ..jobs._core import JobCore
from ..jobs._job import Job, core_of
from ..transport import _waiting
from ..transport._transport import Transport
from ._failures import CallFuture, Failures

BATCH_SIZE = 100
#: Calls of a quick function are sent ahead of time: as many as finish in this time plus a few round trips.
HORIZON_SECONDS = 0.2
HORIZON_ROUND_TRIPS = 16
RELEASED_AHEAD_MAX = 16_384
#: As in a process pool, one call waits for the next free worker. Otherwise another job would take its CPU.
EXTRA_CALLS = 1
NAMES_MAX = 64
#: How long the hub gets to close or cancel the job.
FINISH_SECONDS = 3
RESIZE_SECONDS = 10
#: The hub closes the job after this long without an addition or a keepalive.
IDLE_SECONDS = 60
KEEPALIVE_SECONDS = 10
#: How long a job is polled for values while other jobs have unfinished calls too.
SHARED_POLL_SECONDS = 0.05

#: The queues whose threads are running.
_active: set[CallQueue] = set()
_is_exiting = False


def _finish_all() -> None:
    global _is_exiting
    _is_exiting = True
    # The Ctrl-C that ends a script would have reached the workers of a process pool too.
    is_interrupted = isinstance(getattr(sys, "last_value", None), KeyboardInterrupt) and not hasattr(sys, "ps1")
    close_all(None, abort=is_interrupted)


# Finish queues before `concurrent.futures` stops its threads, which callbacks may use. `atexit` runs too late.
threading._register_atexit(_finish_all)  # type: ignore[attr-defined]
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_active.clear)


def close_all(transport: Transport | None, abort: bool) -> None:
    """Shut down the queues of one client, or of all."""
    for queue in list(_active):
        if transport in (None, queue.caller.transport):
            if abort:
                queue.abort(BrokenProcessPool("the client was closed"))
            queue.close()
            queue.join()


class _Call(NamedTuple):
    future: Future[Any]
    name: str
    packed: Packed

    def unfinished_jobs(self) -> list[JobCore]:
        """Return the jobs among its arguments whose end the hub has not reported yet."""
        return [job for job in self.packed.jobs.values() if not job.status.get("ended_at")]


class _QueueJob:
    """One of a queue's jobs, and the calls that wait for its values."""

    def __init__(self, core: PythonCore) -> None:
        self.core = core
        self.reader = Reader(core)
        self.watch = Watch(core.id, timeout=None, progress=False)
        #: The futures of the job's calls that have no outcome yet, by task.
        self.futures: dict[int, Future[Any]] = {}


class CallQueue:
    """Runs calls on at most `max_workers` workers, or else on all of the cluster.

    A queue `is_for_joblib` if it should behave like loky. Such a queue copies the script's globals with each call
    unless it has an initializer or the option `send`, shares workers with queues that have the same initializer, and
    leaves it to joblib to hold calls back.
    """

    def __init__(
        self,
        caller: Caller,
        max_workers: int | None,
        initializer: Callable[..., object] | None,
        initargs: tuple[Any, ...],
        is_for_joblib: bool = False,
    ) -> None:
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        self.caller = caller
        self._max_workers = max_workers
        self._is_for_joblib = is_for_joblib
        #: The number of workers. Without `max_workers`, it follows the size of the cluster.
        self.size = max_workers or caller.concurrency()
        self._sized_at = time.monotonic()
        #: The error with which the queue was aborted, if it was.
        self.broken: BaseException | None = None
        self._aborted_at = 0.0
        self._initializer = initializer and functools.partial(initializer, *initargs)
        self.sender = self._new_sender()
        self._packing_lock = threading.RLock()
        # Never complete a future while holding this lock: its callbacks may submit calls.
        self._lock = threading.Condition()
        self._waiting: OrderedDict[Future[Any], _Call] = OrderedDict()
        self._unsent: list[_Call] = []
        self._blocked: dict[Future[Any], _Call] = {}
        self._blocked_checked_at = 0.0
        #: The futures of the released calls, each with the name of its function.
        self._running: dict[Future[Any], str] = {}
        #: The function names of the calls that finished last. More calls of these functions may be sent ahead of time.
        self._recently_finished_names: deque[str] = deque(maxlen=NAMES_MAX)
        #: When recent calls finished. The window grows with this rate.
        self._finish_times: deque[float] = deque(maxlen=RELEASED_AHEAD_MAX)
        #: The earlier jobs that may have unfinished calls, followed by the job that takes new calls.
        self._jobs: list[_QueueJob] = []
        #: The jobs whose working directories are downloaded when the queue ends. Only joblib can have any.
        self._workdir_jobs: list[PythonCore] = []
        #: How many calls have been submitted: in all, when the queue was last idle, and when the files were last read.
        self._submitted_count = 0
        self._idle_count = 0
        self._read_count = 0
        self._has_warned_of_files = False
        self._is_sending = False
        self._is_closed = False
        self._has_started = False
        self._has_sent_all = threading.Event()
        #: The user's line of code, to which warnings from the queue's threads are attributed.
        self._creation_line = calling_line()
        self.failures = Failures(self._creation_line)
        self._threads = [
            threading.Thread(target=self._run, args=(work,), name="forge-executor", daemon=True)
            for work in (self._send_all, self._read_all)
        ]

    def _new_sender(self) -> Sender:
        """Return a sender with workers of its own or, for joblib, with workers shared by equal initializers."""
        transport = self.caller.transport
        # This transport waits out any outage, unless the queue is aborted.
        patient_transport = transport.waiting(self._raise_if_broken)
        pool_key = os.urandom(16).hex()
        sender = Sender(self.caller, patient_transport, pool_key, is_executor=not self._is_for_joblib)
        # Unless the script is tracked, each call gets its own copy of the script's globals. Such a copy has only the
        # globals that the code names, and so would lack those in `send`.
        sender.tracker.tracks_script = (
            self._initializer is not None or bool(self.caller.send) or not self._is_for_joblib
        )
        initializer = sender.packer.pack_initializer(self._initializer) if self._initializer else None
        if self._is_for_joblib:
            sender.pool_key = _initializer_key(initializer) if initializer else "joblib"
        else:
            sender.workers = WorkerGroup(transport)
        return sender

    def horizon(self) -> float:
        """Return how many seconds of work keep a worker busy while its next calls are on their way."""
        return HORIZON_SECONDS + HORIZON_ROUND_TRIPS * min(self.sender.transport.link.delay, 1)

    def submit(
        self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any], as_given: Any = None
    ) -> Future[Any]:
        """Copy a call and queue it, without using the network.

        `name` is the name of the user's function. If `function` is a wrapper around the user's call, such as a chunk,
        `as_given` has the user's own ``(args, kwargs)``.
        """
        self._check_accepting()
        future: Future[Any] = CallFuture(self.failures)
        try:
            with self._packing_lock:
                packed = self.sender.packer.pack(function, args, kwargs, "the call", as_given)
                assert isinstance(packed, Packed)
                if self._initializer:
                    # The call also has to wait for any jobs among the initializer's arguments.
                    packed.jobs |= self.sender.packer.pack_initializer(self._initializer, packed).jobs
                call = _Call(future, name, packed)
        except ForgeError as error:
            self.failures.add(error)
            future.set_exception(error)
            return future
        future.add_done_callback(self._drop_if_cancelled)
        self._enqueue(call)
        return future

    def _start_threads(self) -> None:
        _active.add(self)
        for thread in self._threads:
            thread.start()
        self._has_started = True
        # This thread is never joined, because a shutdown should not wait for a keepalive.
        threading.Thread(target=self._keep_alive, name="forge-keepalive", daemon=True).start()

    def _enqueue(self, call: _Call) -> None:
        with self._lock:
            self._check_accepting()
            if not self._has_started:
                self._start_threads()
            self._submitted_count += 1
            if not self._has_unfinished_calls():
                self._idle_count = self._submitted_count
            if call.unfinished_jobs():
                self._blocked[call.future] = call
                self._lock.notify_all()
            else:
                self._waiting[call.future] = call
            self._release()

    def close(self, cancel: bool = False) -> None:
        """Accept no more calls, and with `cancel`, drop those that have not started."""
        with self._lock:
            self._is_closed = True
            waiting = [*self._waiting, *self._blocked] if cancel else []
            self._lock.notify_all()
        for future in waiting:
            future.cancel()

    def abort(self, error: BaseException) -> int:
        """Fail all futures with `error`, and return their number. The sending thread then cancels the jobs."""
        with self._lock:
            if self.broken is None:
                self._aborted_at = time.monotonic()
                self.broken = error
            futures = list(self._running)
            for future in (*self._waiting, *self._blocked):
                # A future that the user has cancelled stays so.
                if future.set_running_or_notify_cancel():
                    futures.append(future)
            self._running.clear()
            self._waiting.clear()
            self._blocked.clear()
            self._lock.notify_all()
        for future in futures:
            future.set_exception(error)
        return len(futures)

    def _break(self, error: BaseException) -> None:
        """Abort because of a failure, as opposed to the user's wish."""
        self.failures.add(error, count=self.abort(error))

    def join(self) -> None:
        """Wait for the end of a queue that has been closed or aborted. Ctrl-C aborts it."""
        if not self._has_started or threading.current_thread() in self._threads:
            return
        try:
            with self._lock:
                while not self._lock.wait_for(self._has_ended, REFRESH_SECONDS):
                    pass  # Wait in short steps, because on Windows, Ctrl-C does not interrupt a wait.
        except KeyboardInterrupt:
            self.abort(BrokenProcessPool("the executor was interrupted"))
            raise
        finally:
            # After an abort, the threads get only a short time to cancel the job.
            for thread in self._threads:
                timeout = (self._aborted_at + FINISH_SECONDS - time.monotonic()) if self.broken else None
                thread.join(timeout)

    def _raise_if_broken(self) -> None:
        if self.broken:
            raise BrokenProcessPool(f"the executor cannot be used any more: {self.broken}") from self.broken

    def _check_accepting(self) -> None:
        self._raise_if_broken()
        if self._is_closed or _is_exiting:
            raise RuntimeError(f"cannot schedule new futures after {'interpreter ' * _is_exiting}shutdown")

    def _has_ended(self) -> bool:
        return self.broken is not None or (self._is_closed and not self._has_unfinished_calls())

    def _has_unfinished_calls(self) -> bool:
        return bool(self._waiting or self._blocked or self._running)

    def _drop_if_cancelled(self, future: Future[Any]) -> None:
        """Drop a call whose future was cancelled before its release."""
        with self._lock:
            if self._waiting.pop(future, None) or self._blocked.pop(future, None):
                # Without this call, `wait` and `as_completed` do not count a cancelled future as done.
                future.set_running_or_notify_cancel()
                self._lock.notify_all()

    def _window(self) -> int:
        """Return how many calls may be running: enough for all workers, or as many as finish within the `horizon`."""
        oldest = time.monotonic() - self.horizon()
        while self._finish_times and self._finish_times[0] < oldest:
            self._finish_times.popleft()
        ahead = RELEASED_AHEAD_MAX if self._is_for_joblib else len(self._finish_times)
        return max(self.size + EXTRA_CALLS, ahead)

    def _release(self) -> None:
        """Pass waiting calls to the sending thread, as far as the window allows. Requires the lock."""
        window = self._window()
        while self._waiting and len(self._running) < window:
            future, call = next(iter(self._waiting.items()))
            # If no call of this function has finished lately, it may be slow, so the call waits for a free worker.
            may_go_ahead = call.name in self._recently_finished_names or self._is_for_joblib
            are_workers_busy = len(self._running) >= self.size
            if are_workers_busy and not may_go_ahead:
                return
            del self._waiting[future]
            if future.set_running_or_notify_cancel():
                self._running[future] = call.name
                self._unsent.append(call)
            self._lock.notify_all()

    def _complete(self, outcomes: list[tuple[Future[Any], Outcome]]) -> None:
        """Settle the futures of finished calls, after releasing waiting calls to replace them.

        This empties `outcomes`, so that the list does not keep large values alive.
        """
        with self._lock:
            # An abort may have failed some of the futures already.
            outcomes[:] = [(future, outcome) for future, outcome in outcomes if future in self._running]
            self._recently_finished_names.extend(self._running.pop(future) for future, _ in outcomes)
            self._finish_times.extend([time.monotonic()] * len(outcomes))
            self._release()
            self._lock.notify_all()
        # Popping from the end is cheap, and reversing first keeps the order.
        outcomes.reverse()
        while outcomes:
            self._settle(*outcomes.pop())

    def _settle(self, future: Future[Any], outcome: Outcome) -> None:
        if outcome.has_failed:
            self.failures.add(outcome.value)
            future.set_exception(outcome.value)
        else:
            future.set_result(outcome.value)

    def _run(self, work: Callable[[], None]) -> None:
        warning_origin.set(self._creation_line)
        try:
            work()
        except BaseException as error:
            self._break(error)

    def _send_all(self) -> None:
        """Run the sending thread: wait for the jobs in `after`, send calls until the queue ends, and clean up."""
        try:
            for job in _options.as_list(self.caller.options.get("after", ())):
                self._look_up(getattr(job, "id", job)).wait(progress=False)
            while self._send_next():
                pass
            self._save_changes()
        except BaseException as error:
            self._break(error)
        finally:
            self._has_sent_all.set()
            self._end_jobs()
            _active.discard(self)

    def _save_changes(self) -> None:
        if self._jobs and not self.broken and (destination := self._jobs[-1].core.destination):
            destination.finish()
        for job in self._workdir_jobs:
            try:
                job.save_changes()
            except (ForgeError, OSError, BrokenProcessPool) as error:
                warn(f"the files of job {job.id} were not saved: {error}")

    def _end_jobs(self) -> None:
        """Close the jobs, or cancel them after an abort, and end the workers that only this queue has used."""
        action = "cancel" if self.broken else "close"
        deadline = time.monotonic() + FINISH_SECONDS
        for job in reversed(self._jobs):
            with contextlib.suppress(ForgeError, TimeoutError), _waiting.until(deadline):
                self.caller.transport.request("POST", f"{job.core.path}/{action}", body={})
        if not self._is_for_joblib:
            self.sender.workers.retire()

    def _keep_alive(self) -> None:
        while not self._has_sent_all.wait(KEEPALIVE_SECONDS):
            if not self._jobs:
                continue
            # If the job has been closed or deleted, the next addition finds that out.
            with contextlib.suppress(ForgeError, TimeoutError), _waiting.until(time.monotonic() + KEEPALIVE_SECONDS):
                self.caller.transport.request("POST", f"{self._jobs[-1].core.path}/keepalive")

    def _send_next(self) -> bool:
        """Wait for released calls, and send some. Return False once the queue has ended."""
        self._unblock_if_due()
        with self._lock:
            if not (self._has_ended() or self._unsent):
                # Nothing notifies this thread when a blocked call's jobs end, so it has to poll.
                self._lock.wait(HORIZON_SECONDS if self._blocked else None)
            if self._has_ended():
                return False
            calls = self._take_unsent()
        if not calls:
            return True
        try:
            self._is_sending = True
            self._send(calls)
        except (ForgeError, OSError) as error:
            failure = Outcome(item=0, value=error, has_failed=True)  # The calls have no numbers, and none is needed.
            self._complete([(call.future, failure) for call in calls])
        finally:
            with self._lock:
                self._is_sending = False
                self._lock.notify_all()
        return True

    def _take_unsent(self) -> list[_Call]:
        """Remove the first unsent calls that can share a spec: those with the same imports and argument jobs."""
        runs = itertools.groupby(self._unsent[:RELEASED_AHEAD_MAX], lambda call: (call.packed.epoch, call.packed.jobs))
        calls = next((list(run) for _, run in runs), [])
        del self._unsent[: len(calls)]
        return calls

    def _look_up(self, job: str) -> Job[Any]:
        return Job(self.sender.transport, self.sender.transport.json("GET", f"/v1/jobs/{job}"))

    def _find(self, job: str) -> JobCore | None:
        """Return a job, unless it has been deleted."""
        try:
            return core_of(self._look_up(job))
        except NotFoundError:
            return None

    def _unblock_if_due(self) -> None:
        """Now and then, look up the jobs that blocked calls wait for, and queue the calls whose jobs have ended."""
        if not self._blocked or time.monotonic() < self._blocked_checked_at + HORIZON_SECONDS:
            return
        with self._lock:
            blocked = list(self._blocked.values())
        deleted_jobs = set()
        for job in {job for call in blocked for job in call.unfinished_jobs()}:
            try:
                job.status = core_of(self._look_up(job.id)).status
            except NotFoundError:
                deleted_jobs.add(job)  # Stop waiting for this job. The hub will reject the call.
        with self._lock:
            for call in blocked:
                is_ready = deleted_jobs.issuperset(call.unfinished_jobs())
                if is_ready and call.future in self._blocked:
                    self._waiting[call.future] = self._blocked.pop(call.future)
            self._release()
        self._blocked_checked_at = time.monotonic()

    def _send(self, calls: list[_Call]) -> None:
        """Add calls to the current job or else to a new one, and register their futures with that job."""
        # A call must get the files as they were at its submission, or later.
        submitted_count = self._submitted_count
        if submitted_count > self._read_count:
            was_idle = self._idle_count > self._read_count
            self.sender.read_files_again(is_busy=not was_idle)
            self._read_count = submitted_count
            # joblib's queue is idle only by chance.
            if was_idle and not self._is_for_joblib:
                self._warn_of_unseen_files()
        name = calls[0].name
        items = [call.packed for call in calls]
        tasks = self._add(self._jobs[-1].core, name, items) if self._jobs else None
        if tasks is None:
            tasks = self._start_job(name, items)
        with self._lock:
            self._jobs[-1].futures.update(zip(tasks, (call.future for call in calls), strict=True))

    def _warn_of_unseen_files(self) -> None:
        """Say once that earlier calls have written files, which a process pool's next calls would find."""
        destination = self._jobs[-1].core.destination if self._jobs else None
        if destination and not self._has_warned_of_files and (written := destination.saved_paths()):
            problem = f"later calls may not see {quote(written)}, which earlier calls wrote"
            warn(f"{problem}; to let them read those files, start a new executor")
            self._has_warned_of_files = True

    def _add(self, job: PythonCore, name: str, items: list[Packed]) -> range | None:
        """Add calls to a job, and return their numbers. Return None if the job has been closed or deleted.

        If the job was cancelled or has hit a limit, no new job should take its place, so the queue is aborted.
        """
        try:
            return self.sender.add(job, name, items)
        except (ConflictError, NotFoundError):
            found = self._find(job.id)
            if found is None:
                return None
            if _was_stopped(found.status, self.caller.options.get("max_failures")):
                self._break(found.error())
                raise
            if found.status.get("open"):
                raise
            return None

    def _start_job(self, name: str, items: list[Packed]) -> range:
        """Start a job with these calls, and return their numbers."""
        options: dict[str, Any] = {"open": True, "max_concurrency": self._max_workers}
        options["idle_timeout"] = self.caller.options.get("idle_timeout", IDLE_SECONDS)
        if self._jobs:
            # This job replaces an earlier one. By now, the hub may have deleted the uploads and the dependencies.
            self.sender.forget_uploads()
            for option in ("after", "after_any"):
                jobs = _options.as_list(self.caller.options.get(option, ()))
                options[option] = [job for job in jobs if self._find(getattr(job, "id", job))]
        job = python_core_of(self.sender.start(name, items, BATCH_SIZE, **options))
        if job.workdir:
            self._workdir_jobs.append(job)
        with self._lock:
            self._jobs = [*self._jobs_with_futures(), _QueueJob(job)]
        return range(len(items))

    def _jobs_with_futures(self) -> list[_QueueJob]:
        return [job for job in self._jobs if job.futures]

    def _wait_for_sent_calls(self) -> list[_QueueJob]:
        """Wait until some jobs have unfinished calls, and return those jobs, or none if the queue has ended."""
        with self._lock:
            self._lock.wait_for(lambda: self._has_ended() or self._jobs_with_futures())
            return [] if self._has_ended() else self._jobs_with_futures()

    def _read_all(self) -> None:
        try:
            self._read_until_end()
        finally:
            for job in self._jobs:
                job.watch.live.show([])

    def _read_until_end(self) -> None:
        """Poll the jobs that have unfinished calls, and complete their futures, until the queue has ended."""
        while jobs := self._wait_for_sent_calls():
            wait = REFRESH_SECONDS if len(jobs) == 1 else SHARED_POLL_SECONDS
            for job in jobs:
                self._complete(self._pair_with_futures(job, self._read(job, wait)))
            self._resize_if_due()

    def _resize_if_due(self) -> None:
        """Ask the hub how many calls can run at once, unless the user has set that."""
        if not self._max_workers and time.monotonic() > self._sized_at + RESIZE_SECONDS:
            with contextlib.suppress(ForgeError, TimeoutError), _waiting.without_retries():
                self.size = self.caller.concurrency()
            self._sized_at = time.monotonic()

    def _read(self, job: _QueueJob, wait: float) -> list[Outcome]:
        """Return a job's next outcomes. If the job has been deleted, fail its calls, but keep the queue running."""
        if job.reader.has_ended:
            # The job has ended, and yet some futures have no outcome.
            raise job.reader.job_error or BrokenProcessPool(f"job {job.core.id} has ended")
        try:
            outcomes = job.reader.read(job.watch, wait)
            if outcomes:
                # Clear the progress bars, because the futures' callbacks may print.
                job.watch.live.make_way()
            return outcomes
        except NotFoundError:
            if self._find(job.core.id):
                raise
        error = NotFoundError(f"job {job.core.id} was deleted before the call's value was read", "not_found")
        with self._lock:
            return [Outcome(task, error, True) for task in job.futures]

    def _pair_with_futures(self, job: _QueueJob, outcomes: list[Outcome]) -> list[tuple[Future[Any], Outcome]]:
        """Return each outcome with its future. Raises the error of a failed initializer, which breaks the queue."""
        for _, error, has_failed in outcomes:
            if has_failed and getattr(error, "forge_is_fatal", False):
                logging.getLogger("concurrent.futures").critical("Exception in initializer:", exc_info=error)
                self.failures.mark_seen()
                raise error
        with self._lock:
            # An outcome can arrive before the sending thread has learned its task number and registered its future.
            self._lock.wait_for(lambda: not self._is_sending or all(each.item in job.futures for each in outcomes))
            return [(job.futures.pop(each.item), each) for each in outcomes if each.item in job.futures]


def _initializer_key(initializer: Packed) -> str:
    """Return a key that is equal for two initializers only if their code, arguments and variables are."""
    return initializer.digest + (initializer.snapshot.packed.digest if initializer.snapshot else "")


def _was_stopped(status: dict[str, Any], max_failures: int | None) -> bool:
    """Return whether a job was cancelled or hit a limit. A closed job also fails just because a call has raised."""
    if status["state"] == "failed" and status["error"]["code"] == "tasks_failed":
        return max_failures is not None and status["progress"]["failed"] >= max_failures
    return status["state"] in ("failed", "cancelled")
