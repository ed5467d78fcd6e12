"""What a wait for the hub prints, and what ends it early: the caller's timeout, or Ctrl-C.

Both belong to the calling context, so they reach every request of an operation, including those of its `Threads`.
"""

from __future__ import annotations

import contextlib
import contextvars
import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from typing import Any, TypeVar

from ..errors import UnavailableError

T = TypeVar("T")

#: How long an outage lasts before it is reported. A shorter one, such as an election, is not worth a message.
QUIET_SECONDS = 2.0
#: How long abandoned threads get to put their partial files away.
CLEANUP_SECONDS = 0.5

_deadline = contextvars.ContextVar("deadline", default=math.inf)
#: The groups of threads that the current thread works for, outermost first.
_groups: contextvars.ContextVar[tuple[Threads, ...]] = contextvars.ContextVar("groups", default=())


@contextlib.contextmanager
def until(deadline: float | None) -> Iterator[None]:
    """Make requests raise `TimeoutError` instead of retrying, once `time.monotonic()` has passed `deadline`."""
    token = _deadline.set(min(_deadline.get(), math.inf if deadline is None else deadline))
    try:
        yield
    finally:
        _deadline.reset(token)


def without_retries() -> contextlib.AbstractContextManager[None]:
    """Make requests raise `TimeoutError` as soon as their first attempt has failed."""
    return until(0)


def seconds_left() -> float:
    """Return the time until the caller's deadline, which may be infinite."""
    return max(0, _deadline.get() - time.monotonic())


def check_wanted() -> None:
    """Raise if nobody waits for the current thread's work any more."""
    if any(group.is_abandoned for group in _groups.get()):
        raise UnavailableError("the transfer was abandoned", "abandoned")


class Threads:
    """A group of threads, which is abandoned when the caller leaves its ``with`` block.

    A `ThreadPoolExecutor` would keep Python from exiting while one of its threads waits for a silent hub.
    """

    def __init__(self) -> None:
        self.is_abandoned = False
        self._running: set[Future[Any]] = set()

    def __enter__(self) -> Threads:
        return self

    def __exit__(self, *_: object) -> None:
        self.is_abandoned = True
        wait(self._running.copy(), CLEANUP_SECONDS)

    def start(self, function: Callable[..., T], *args: Any) -> Future[T]:
        """Call a function in a new thread."""
        future: Future[T] = Future()
        self._running.add(future)
        future.add_done_callback(self._running.discard)

        def work() -> None:
            _groups.set((*_groups.get(), self))
            try:
                future.set_result(function(*args))
            except BaseException as error:
                future.set_exception(error)

        context = contextvars.copy_context()
        try:
            threading.Thread(target=context.run, args=(work,), name="forge-transfer", daemon=True).start()
        except RuntimeError:  # Some versions of Python start no thread once the main thread has ended.
            context.run(work)
        return future


class Outage:
    """Reports each outage once, however many of a client's requests it holds up.

    It has no lock, which a fork could copy while it is held. Each change is one atomic operation on a container.
    """

    def __init__(self) -> None:
        self._stalled: set[object] = set()
        #: When the current outage ``began``, and the one ``reporter`` that gets to log it.
        self._current: dict[str, Any] = {}

    def stall(self, request: object, cause: str) -> None:
        """Record that a request has failed and will be retried."""
        self._stalled.add(request)
        now = time.monotonic()
        if now < self._current.setdefault("began", now) + QUIET_SECONDS:
            return
        reporter = object()
        if self._current.setdefault("reporter", reporter) is reporter:
            report(cause)

    def forget(self, request: object) -> None:
        """Record that a request is no longer retried."""
        self._stalled.discard(request)

    def resume(self, request: object) -> None:
        """Record that a request has made progress. The outage is over once no other request is stalled."""
        self.forget(request)
        if not self._stalled:
            self._current.clear()


def report(cause: str) -> None:
    """Log the line that announces an outage."""
    logging.getLogger("forge_hub").warning("Waiting for the hub: %s", cause.partition("\n")[0])
