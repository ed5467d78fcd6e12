"""An executor's queue of calls, and threads that add them to an open job, read its values and keep it open.

As in a process pool, a call waits on this side until a worker is about to be free. So cancelling it needs no network
and cannot come too late, and a future is *running* from the moment at which its call is released.

If the job is closed or deleted while this process sleeps, further calls go to a new one.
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


class _Feed:
    """One of a queue's jobs, and the calls that wait for its values."""

    def __init__(self, job: PythonCore) -> None:
        self.job = job
        self.reader = Reader(job)
        self.watch = Watch(job.id, None, False)
        #: The futures of the job's calls that have no outcome yet, by task.
        self.futures: dict[int, Future[Any]] = {}


class CallQueue:
    """Runs calls on at most `max_workers` workers, or else on all of the cluster.

    A queue `is_for_joblib` if it should behave like loky: it copies the script's globals with each call unless it has
    an initializer, shares workers with those that have the same one, and leaves it to joblib to hold calls back.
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
        #: Why no call can run any more.
        self.broken: BaseException | None = None
        self._aborted_at = 0.0
        self._initializer = initializer and functools.partial(initializer, *initargs)
        self.sender = self._new_sender()
        self._packing = threading.RLock()
        # Never complete a future while holding this lock: its callbacks may submit calls.
        self._lock = threading.Condition()
        #: The calls that can still be cancelled, and the released ones that the hub does not have yet.
        self._waiting: OrderedDict[Future[Any], _Call] = OrderedDict()
        self._unsent: list[_Call] = []
        #: The calls whose arguments include jobs that may not have finished. An open job cannot gain dependencies.
        self._blocked: dict[Future[Any], _Call] = {}
        self._unblocked_at = 0.0
        #: The futures of the released calls, each with the name of its function.
        self._running: dict[Future[Any], str] = {}
        self._finished_names: deque[str] = deque(maxlen=NAMES_MAX)
        self._finish_times: deque[float] = deque(maxlen=RELEASED_AHEAD_MAX)
        #: The earlier jobs that may have unfinished calls, followed by the one that takes new calls.
        self._feeds: list[_Feed] = []
        self._workdir_jobs: list[PythonCore] = []
        self._is_sending = False
        self._is_closed = False
        self._has_started = False
        self._has_sent_all = threading.Event()
        self._origin = calling_line()
        self._threads = [
            threading.Thread(target=self._run, args=(work,), name="forge-executor", daemon=True)
            for work in (self._send_all, self._read_all)
        ]

    def _new_sender(self) -> Sender:
        """Return a sender with workers of its own or, for joblib, with those that have the same initializer."""
        transport = self.caller.transport
        sender = Sender(self.caller, transport.waiting(self._check), os.urandom(16).hex(), not self._is_for_joblib)
        sender.tracker.tracks_script = self._initializer is not None or not self._is_for_joblib
        initializer = sender.packer.pack_initializer(self._initializer) if self._initializer else None
        if self._is_for_joblib:
            sender.pool = _identity(initializer) if initializer else "joblib"
        else:
            sender.workers = WorkerGroup(transport)
        return sender

    def horizon(self) -> float:
        """Return how many seconds of work keep a worker busy while its next calls are on their way."""
        return HORIZON_SECONDS + HORIZON_ROUND_TRIPS * min(self.sender.transport.link.delay, 1)

    def submit(
        self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any], as_given: Any = None
    ) -> Future[Any]:
        """Copy a call and queue it, without using the network. See `Packer.pack`."""
        self._check_accepting()
        future: Future[Any] = Future()
        try:
            with self._packing:
                packed = self.sender.packer.pack(function, args, kwargs, "the call", as_given)
                assert isinstance(packed, Packed)
                if self._initializer:
                    packed.jobs |= self.sender.packer.pack_initializer(self._initializer, packed).jobs
                call = _Call(future, name, packed)
        except ForgeError as error:
            future.set_exception(error)
            return future
        future.add_done_callback(self._forget)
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

    def abort(self, error: BaseException) -> None:
        """Fail all futures, and have the job cancelled."""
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

    def join(self) -> None:
        """Wait for the end of a queue that has been closed or aborted. Ctrl-C aborts it."""
        if not self._has_started or threading.current_thread() in self._threads:
            return
        try:
            with self._lock:
                while not self._lock.wait_for(self._has_ended, REFRESH_SECONDS):
                    pass  # On Windows, Ctrl-C does not interrupt a wait.
        except KeyboardInterrupt:
            self.abort(BrokenProcessPool("the executor was interrupted"))
            raise
        finally:
            # After an abort, the threads get only a short time to cancel the job.
            for thread in self._threads:
                thread.join(self._aborted_at + FINISH_SECONDS - time.monotonic() if self.broken else None)

    def _check(self) -> None:
        if self.broken:
            raise BrokenProcessPool(f"the executor cannot be used any more: {self.broken}") from self.broken

    def _check_accepting(self) -> None:
        self._check()
        if self._is_closed or _is_exiting:
            raise RuntimeError(f"cannot schedule new futures after {'interpreter ' * _is_exiting}shutdown")

    def _has_ended(self) -> bool:
        return self.broken is not None or (self._is_closed and not (self._waiting or self._blocked or self._running))

    def _forget(self, future: Future[Any]) -> None:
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
            # A function of which no call has finished lately may be slow, so it waits for a free worker.
            may_go_ahead = call.name in self._finished_names or self._is_for_joblib
            if len(self._running) >= self.size and not may_go_ahead:
                return
            del self._waiting[future]
            if future.set_running_or_notify_cancel():
                self._running[future] = call.name
                self._unsent.append(call)
            self._lock.notify_all()

    def _complete(self, outcomes: list[tuple[Future[Any], Outcome]]) -> None:
        """Release further calls in place of these, and settle their futures. This empties the list, to free values."""
        with self._lock:
            # An abort may have failed some of the futures already.
            outcomes[:] = [(future, outcome) for future, outcome in outcomes if future in self._running]
            self._finished_names.extend(self._running.pop(future) for future, _ in outcomes)
            self._finish_times.extend([time.monotonic()] * len(outcomes))
            self._release()
            self._lock.notify_all()
        # Take them from the end of the list, which is cheap, and yet in their order.
        outcomes.reverse()
        while outcomes:
            _settle(*outcomes.pop())

    def _run(self, work: Callable[[], None]) -> None:
        warning_origin.set(self._origin)
        try:
            work()
        except BaseException as error:
            self.abort(error)

    def _send_all(self) -> None:
        """Run the sending thread: wait for the jobs in `after`, send calls until the queue ends, and clean up."""
        try:
            for job in _options.as_list(self.caller.options.get("after", ())):
                self._look_up(getattr(job, "id", job)).wait(progress=False)
            while self._send_next():
                pass
            self._save_changes()
        except BaseException as error:
            self.abort(error)
        finally:
            self._has_sent_all.set()
            self._end_jobs()
            _active.discard(self)

    def _save_changes(self) -> None:
        for job in self._workdir_jobs:
            try:
                job.save_changes()
            except (ForgeError, OSError, BrokenProcessPool) as error:
                warn(f"the files of job {job.id} were not saved: {error}")

    def _end_jobs(self) -> None:
        """Close the jobs, or cancel them after an abort, and end the workers that only this queue has used."""
        action = "cancel" if self.broken else "close"
        deadline = time.monotonic() + FINISH_SECONDS
        for feed in reversed(self._feeds):
            with contextlib.suppress(ForgeError, TimeoutError), _waiting.until(deadline):
                self.caller.transport.request("POST", f"{feed.job.path}/{action}", body={})
        if not self._is_for_joblib:
            self.sender.workers.retire()

    def _keep_alive(self) -> None:
        while not self._has_sent_all.wait(KEEPALIVE_SECONDS):
            if not self._feeds:
                continue
            # If the job has been closed or deleted, the next addition finds that out.
            with contextlib.suppress(ForgeError, TimeoutError), _waiting.until(time.monotonic() + KEEPALIVE_SECONDS):
                self.caller.transport.request("POST", f"{self._feeds[-1].job.path}/keepalive")

    def _send_next(self) -> bool:
        """Wait for released calls, and send some. Return False once the queue has ended."""
        self._unblock()
        with self._lock:
            if not (self._has_ended() or self._unsent):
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
            self._complete([(call.future, Outcome(0, error, True)) for call in calls])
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

    def _unblock(self) -> None:
        """Now and then, look up the jobs that blocked calls wait for, and queue the calls whose jobs have ended."""
        if not self._blocked or time.monotonic() < self._unblocked_at + HORIZON_SECONDS:
            return
        with self._lock:
            blocked = list(self._blocked.values())
        gone = set()
        for job in {job for call in blocked for job in call.unfinished_jobs()}:
            try:
                job.status = core_of(self._look_up(job.id)).status
            except NotFoundError:
                gone.add(job)  # The hub will reject the call.
        with self._lock:
            for call in blocked:
                if gone.issuperset(call.unfinished_jobs()) and call.future in self._blocked:
                    self._waiting[call.future] = self._blocked.pop(call.future)
            self._release()
        self._unblocked_at = time.monotonic()

    def _send(self, calls: list[_Call]) -> None:
        name = calls[0].name
        items = [call.packed for call in calls]
        tasks = self._add(self._feeds[-1].job, name, items) if self._feeds else None
        if tasks is None:
            tasks = self._start(name, items)
        with self._lock:
            self._feeds[-1].futures.update(zip(tasks, (call.future for call in calls), strict=True))

    def _add(self, job: PythonCore, name: str, items: list[Packed]) -> range | None:
        """Add calls to a job, and return their numbers. Return None if it has been closed or deleted.

        If it was cancelled or has hit a limit, no new job should take its place, so the queue is aborted.
        """
        try:
            return self.sender.add(job, name, items)
        except (ConflictError, NotFoundError):
            found = self._find(job.id)
            if found is None:
                return None
            if _was_stopped(found.status, self.caller.options.get("max_failures")):
                self.abort(found.error())
                raise
            if found.status.get("open"):
                raise
            return None

    def _start(self, name: str, items: list[Packed]) -> range:
        """Start a job with these calls, and return their numbers."""
        options: dict[str, Any] = {"open": True, "max_concurrency": self._max_workers}
        options["idle_timeout"] = self.caller.options.get("idle_timeout", IDLE_SECONDS)
        if self._feeds:
            # Retention may have deleted the previous job's files, and the jobs that it has waited for.
            self.sender.forget_uploads()
            for option in ("after", "after_any"):
                jobs = _options.as_list(self.caller.options.get(option, ()))
                options[option] = [job for job in jobs if self._find(getattr(job, "id", job))]
        job = python_core_of(self.sender.start(name, items, BATCH_SIZE, **options))
        if job.workdir:
            self._workdir_jobs.append(job)
        with self._lock:
            self._feeds = [*self._awaited_feeds(), _Feed(job)]
        return range(len(items))

    def _awaited_feeds(self) -> list[_Feed]:
        return [feed for feed in self._feeds if feed.futures]

    def _wait_for_sent_calls(self) -> list[_Feed]:
        """Wait until some jobs have unfinished calls, and return those jobs, or none if the queue has ended."""
        with self._lock:
            self._lock.wait_for(lambda: self._has_ended() or self._awaited_feeds())
            return [] if self._has_ended() else self._awaited_feeds()

    def _read_all(self) -> None:
        try:
            self._read_until_end()
        finally:
            for feed in self._feeds:
                feed.watch.live.show([])

    def _read_until_end(self) -> None:
        """Poll the jobs that have unfinished calls, and complete their futures, until the queue has ended."""
        while feeds := self._wait_for_sent_calls():
            wait = REFRESH_SECONDS if len(feeds) == 1 else SHARED_POLL_SECONDS
            for feed in feeds:
                self._complete(self._pair_with_futures(feed, self._read(feed, wait)))
            self._resize_if_due()

    def _resize_if_due(self) -> None:
        """Ask the hub how many calls can run at once, unless the user has set that."""
        if not self._max_workers and time.monotonic() > self._sized_at + RESIZE_SECONDS:
            with contextlib.suppress(ForgeError, TimeoutError), _waiting.without_retries():
                self.size = self.caller.concurrency()
            self._sized_at = time.monotonic()

    def _read(self, feed: _Feed, wait: float) -> list[Outcome]:
        """Return a job's next outcomes. If it has been deleted, only its own calls fail."""
        if feed.reader.has_ended:
            raise feed.reader.job_error or BrokenProcessPool(f"job {feed.job.id} has ended")
        try:
            outcomes = feed.reader.read(feed.watch, wait)
            if outcomes:
                feed.watch.live.make_way()
            return outcomes
        except NotFoundError:
            if self._find(feed.job.id):
                raise
        error = NotFoundError(f"job {feed.job.id} was deleted before the call's value was read", "not_found")
        with self._lock:
            return [Outcome(task, error, True) for task in feed.futures]

    def _pair_with_futures(self, feed: _Feed, outcomes: list[Outcome]) -> list[tuple[Future[Any], Outcome]]:
        """Return each outcome with its future. Raises the error of a failed initializer, which breaks the queue."""
        for _, error, has_failed in outcomes:
            if has_failed and getattr(error, "forge_is_fatal", False):
                logging.getLogger("concurrent.futures").critical("Exception in initializer:", exc_info=error)
                raise error
        with self._lock:
            # A value can overtake the response that says which call it belongs to.
            self._lock.wait_for(lambda: not self._is_sending or all(each.item in feed.futures for each in outcomes))
            return [(feed.futures.pop(each.item), each) for each in outcomes if each.item in feed.futures]


def _identity(initializer: Packed) -> str:
    """Return a key that is equal for two initializers only if their code, arguments and variables are."""
    return initializer.digest + (initializer.snapshot.packed.digest if initializer.snapshot else "")


def _was_stopped(status: dict[str, Any], max_failures: int | None) -> bool:
    """Return whether a job was cancelled or hit a limit. A closed job also fails just because a call has raised."""
    if status["state"] == "failed" and status["error"]["code"] == "tasks_failed":
        return max_failures is not None and status["progress"]["failed"] >= max_failures
    return status["state"] in ("failed", "cancelled")


def _settle(future: Future[Any], outcome: Outcome) -> None:
    (future.set_exception if outcome.has_failed else future.set_result)(outcome.value)
