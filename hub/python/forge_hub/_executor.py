"""A `concurrent.futures.Executor`, which sends the calls that are submitted together as one job."""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from dataclasses import dataclass, field
from typing import Any, ParamSpec, TypeVar

from . import _calls
from ._calls import Call, Caller
from ._pickling import Packer
from ._progress import Watch
from ._values import REFRESH_SECONDS, PythonJob
from .errors import ConflictError

P = ParamSpec("P")
T = TypeVar("T")

#: Calls are sent once none has been submitted for this long, or once the first has waited for the maximum.
LINGER_SECONDS = 0.001
LINGER_SECONDS_MAX = 1.0
#: The threads that wait for jobs. If there are more jobs, they are polled round robin, with a short timeout.
READERS_MAX = 16
ROUND_ROBIN_SECONDS = 0.1


@dataclass
class _Sent:
    job: PythonJob[Any]
    watch: Watch
    #: The futures that have no outcome yet, by item.
    futures: dict[int, Future[Any]]
    delivered: int = 0
    #: The items whose futures have been cancelled since the hub was last told.
    cancelled: deque[int] = field(default_factory=deque)

    def note(self, item: int, future: Future[Any]) -> None:
        if future.cancelled():
            self.cancelled.append(item)


class Executor(concurrent.futures.Executor):
    """Runs calls on the hub. `Client.executor` returns one.

    As with `ProcessPoolExecutor`, arguments are pickled in the background, so do not modify one until its future is
    done. Unlike there, a future is never ``running()`` and can be cancelled until it is done, which stops its call.
    """

    def __init__(self, caller: Caller, name_of: Callable[[Any], str] = _calls.name_of) -> None:
        self._caller = caller
        self._name_of = name_of
        # Futures run callbacks, which may submit calls, so none is completed while this is held.
        self._lock = threading.Condition()
        self._unsent: list[tuple[Call, Future[Any]]] = []
        self._unread: deque[_Sent] = deque()
        self._pending: set[Future[Any]] = set()
        self._is_sending = False
        self._readers = 0
        self._is_shut_down = False

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule ``fn(*args, **kwargs)``, and return its future."""
        if not callable(fn):
            raise TypeError(f"expected a function, but got {type(fn).__name__}")
        future: Future[T] = Future()
        future.add_done_callback(self._forget)
        with self._lock:
            if self._is_shut_down:
                raise RuntimeError("cannot schedule new futures after shutdown")
            self._pending.add(future)
            self._unsent.append((Call(fn, args, kwargs), future))
            if not self._is_sending:
                threading.Thread(target=self._send_all, name="forge-executor-sender", daemon=False).start()
                self._is_sending = True
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls. With `cancel_futures`, also stop those that are running."""
        with self._lock:
            self._is_shut_down = True
        if cancel_futures:
            self._cancel_all()
        if wait:
            self._join()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # Nobody could collect the values after Ctrl-C.
        try:
            self.shutdown(cancel_futures=kind is not None and issubclass(kind, KeyboardInterrupt))
        except KeyboardInterrupt:
            self.shutdown(cancel_futures=True)
            raise

    def _cancel_all(self) -> None:
        with self._lock:
            pending = list(self._pending)
        for future in pending:
            future.cancel()

    def _join(self) -> None:
        with self._lock:
            self._lock.wait_for(lambda: not self._is_sending and not self._readers)

    def _forget(self, future: Future[Any]) -> None:
        with self._lock:
            self._pending.discard(future)
        if future.cancelled():
            # Until then, `wait` and `as_completed` do not count it as done.
            future.set_running_or_notify_cancel()

    def _send_all(self) -> None:
        while True:
            count, deadline = 0, time.monotonic() + LINGER_SECONDS_MAX
            while count < (count := len(self._unsent)) and time.monotonic() < deadline:
                time.sleep(LINGER_SECONDS)
            with self._lock:
                taken, self._unsent = self._unsent, []
                if not taken:
                    self._is_sending = False
                    self._lock.notify_all()
                    return
            try:
                if wanted := [(call, future) for call, future in taken if not future.cancelled()]:
                    self._send(wanted)
            except BaseException as error:
                for _, future in taken:
                    _complete(future, error, has_failed=True)

    def _send(self, calls: list[tuple[Call, Future[Any]]]) -> None:
        function, items = _calls.unary([call for call, _ in calls])
        packer = Packer()
        pickled = _calls.pickle_function(packer, function)
        pickles, futures = [], []
        for item, (_, future) in zip(packer.items(items), calls, strict=True):
            if isinstance(item, Exception):
                _complete(future, _calls.unpicklable("the call", item), has_failed=True)
            else:
                pickles.append(item)
                futures.append(future)
        if not pickles:
            return
        job = self._caller._start(self._name_of(calls[0][0].function), packer, pickled, pickles)
        sent = _Sent(job, Watch(job.id, None, False), dict(enumerate(futures)))
        for number, future in enumerate(futures):
            future.add_done_callback(functools.partial(sent.note, number))
        with self._lock:
            if self._readers < READERS_MAX:
                threading.Thread(target=self._read_all, name="forge-executor-reader", daemon=False).start()
                self._readers += 1
            self._unread.appendleft(sent)

    def _read_all(self) -> None:
        while True:
            with self._lock:
                if not self._unread:
                    self._readers -= 1
                    self._lock.notify_all()
                    return
                sent = self._unread.popleft()
                wait = ROUND_ROBIN_SECONDS if self._unread else REFRESH_SECONDS
            try:
                if _read(sent, wait):
                    with self._lock:
                        self._unread.append(sent)
            except BaseException as error:
                for future in sent.futures.values():
                    _complete(future, error, has_failed=True)


def _read(sent: _Sent, wait: float) -> bool:
    """Complete the futures of a job's next finished calls, and return whether any others are still wanted."""
    job = sent.job
    if all(future.done() for future in sent.futures.values()):
        job.cancel()
        return False
    with contextlib.suppress(ConflictError):  # The job has not started, so the calls will run in vain.
        job.cancel_tasks([sent.cancelled.popleft() for _ in range(len(sent.cancelled))])
    job._read_page(sent.watch, wait)
    for item in job._completed_since(sent.delivered):
        _complete(sent.futures.pop(item), job._outcomes[item], has_failed=item in job._failed)
        # Only the future keeps the value alive.
        if item not in job._failed:
            job._outcomes[item] = None
        sent.delivered += 1
    return bool(sent.futures)


def _complete(future: Future[Any], outcome: Any, has_failed: bool) -> None:
    with contextlib.suppress(InvalidStateError):  # It has been cancelled.
        if has_failed:
            future.set_exception(outcome)
        else:
            future.set_result(outcome)
