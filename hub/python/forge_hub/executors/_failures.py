"""Reports the failures of an executor or a pool that the script has never looked at.

A script may collect its results with a callback, or in a shared dictionary, and never call `result` or `get`. In a
process pool, its calls would succeed. Here they can fail for reasons of our own, such as a file that was not sent, and
the script would then go on with an empty result.

So an executor counts its failures, and warns once if the script has seen none of them. It does that when it ends,
unless the script still holds a failed future, which it may be about to read. In that case, the warning waits until
Python exits.
"""

from __future__ import annotations

import atexit
import gc
import os
import threading
import warnings
import weakref
from concurrent.futures import Future
from typing import Any, TypeVar

from ..display._screen import plain
from ..errors import ForgeWarning

T = TypeVar("T")

#: The executors that have failures, of which the script has neither seen one nor been warned.
_unreported: set[Failures] = set()


@atexit.register
def _report_all() -> None:
    for failures in list(_unreported):
        failures.report()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_unreported.clear)


class Failures:
    """The failed tasks of one executor, which the user has created at the file and the line `origin`."""

    def __init__(self, origin: tuple[str, int]) -> None:
        self._origin = origin
        self._lock = threading.Lock()
        self._count = 0
        self._first_description = ""
        self._is_known_to_script = False
        #: The failed futures that something still refers to.
        self.futures: weakref.WeakSet[Future[Any]] = weakref.WeakSet()

    def add(self, error: BaseException, count: int = 1) -> None:
        """Record that `count` tasks have failed with this error."""
        with self._lock:
            if self._is_known_to_script or count == 0:
                return
            self._count += count
            self._first_description = self._first_description or _describe(error)
            _unreported.add(self)

    def mark_seen(self) -> None:
        """Record that the script knows of a failure, and so needs no warning."""
        with self._lock:
            self._is_known_to_script = True
            _unreported.discard(self)

    def report_unless_readable(self) -> None:
        """Warn now, unless the script can still find out by itself."""
        if self in _unreported and self.futures:
            # An exception's traceback often refers back to its future, which only the garbage collector then frees.
            gc.collect()
        if not self.futures:
            self.report()

    def report(self) -> None:
        """Warn of the failures, unless the script knows of one."""
        if self not in _unreported:
            return
        self.mark_seen()
        if self._count == 1:
            problem = "a task of this pool has failed, and its result was never read. Its error was"
        else:
            problem = (
                f"{self._count:,} tasks of this pool have failed, and their results were never read. The first was"
            )
        warnings.warn_explicit(plain(f"{problem}:\n{self._first_description}"), ForgeWarning, *self._origin)


class CallFuture(Future[T]):
    """A future that tells its executor's `failures` when the script reads its exception.

    Code that only passes an outcome on to another future calls the methods of the base class instead.
    """

    def __init__(self, failures: Failures) -> None:
        super().__init__()
        self._failures = failures

    def set_exception(self, exception: BaseException | None) -> None:
        self._failures.futures.add(self)
        super().set_exception(exception)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        error = super().exception(timeout)
        if error is not None:
            self._failures.mark_seen()
        return error

    def result(self, timeout: float | None = None) -> T:
        try:
            self.exception(timeout)
            return super().result()
        finally:
            # As in the base class: the exception's traceback has this frame, which must not keep the future alive.
            del self


def _describe(error: BaseException) -> str:
    """Return an exception's type and message, and its notes, which have our hints."""
    try:
        message = str(error)
    except Exception:
        message = "(its message cannot be shown)"
    return "\n".join([f"{type(error).__name__}: {message}", *map(str, getattr(error, "__notes__", ()))])
