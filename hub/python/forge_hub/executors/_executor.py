"""A `concurrent.futures.Executor`, whose calls are the tasks of one open job."""

from __future__ import annotations

import concurrent.futures
import contextlib
import itertools
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from concurrent.futures.process import BrokenProcessPool
from typing import Any, ParamSpec, TypeVar

from ..errors import UnpicklableError
from ..functions import _remote
from ..functions._calls import Caller, name_of
from ..functions.state._tracker import one_submission
from ._failures import Failures
from ._queue import CallQueue

P = ParamSpec("P")
T = TypeVar("T")


class Executor(concurrent.futures.Executor):
    """Runs calls on the hub, in place of a `ProcessPoolExecutor`. `Client.executor` returns one.

    Unlike there, `submit` copies the arguments at once, and a worker that crashes fails only its own call. If
    calls fail and no result of theirs is ever read, a `ForgeWarning` says so.
    """

    def __init__(
        self,
        caller: Caller,
        max_workers: int | None,
        initializer: Callable[..., object] | None,
        initargs: tuple[Any, ...],
        max_tasks_per_child: int | None,
    ) -> None:
        _check_positive(max_workers=max_workers, max_tasks_per_child=max_tasks_per_child)
        if caller.workdir and caller.is_sandboxed:
            # A script would go on to read a finished call's files, and silently find old ones or none.
            detail = "an executor or a pool cannot have a `workdir`, whose changes are saved only when a job ends"
            raise TypeError(f"{detail}; name the files in `inputs` and `outputs`, or use `hub.map`")
        self._queue = CallQueue(caller, max_workers, initializer, initargs)
        self._queue.sender.fields["calls_per_worker"] = max_tasks_per_child
        if not caller.is_on_this_machine:
            # The packer calls this hook for the objects that it pickles.
            self._queue.sender.packer.reduce = _refuse_disk_shuffle
        # Close the queue when the executor is garbage-collected. At exit, the queue's own hook does that.
        weakref.finalize(self, self._queue.close).atexit = False

    @property
    def _max_workers(self) -> int:
        """The number of workers, under the standard library's private name, which Dask and others read."""
        return self._queue.size

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule ``fn(*args, **kwargs)``, and return its future."""
        return self._queue.submit(name_of(fn), fn, args, kwargs)

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Return an iterator like ``map(fn, *iterables)``. If you stop early, the waiting calls are cancelled.

        Parameters
        ----------
        timeout : float, optional
            Seconds from now, after which the iterator raises `concurrent.futures.TimeoutError` instead of waiting.
        chunksize : int
            How many calls make up one task. They share their copies of the arguments, and fail together.
        buffersize : int, optional
            Read the iterables only this many tasks ahead of the results, so that neither has to fit into memory.
        """
        _check_positive(chunksize=chunksize, buffersize=buffersize)
        calls = zip(*iterables, strict=False)
        deadline = None if timeout is None else time.monotonic() + timeout
        # `unsent` is lazy: each task is submitted when its future is taken.
        if chunksize == 1:
            unsent: Iterator[Future[Any]] = (self.submit(fn, *args) for args in calls)
        else:
            unsent = submit_chunks(self, fn, calls, chunksize)
        with pickling_variables_once(*iterables):
            futures = deque(itertools.islice(unsent, buffersize))
        results = _results(futures, unsent, deadline)
        if chunksize == 1:
            return results
        return (value for chunk in results for value in chunk)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls. With `cancel_futures`, also cancel those that have not started.

        The workers exit after the last call. With `wait`, this returns once they have.
        """
        self._queue.close(cancel_futures)
        if wait:
            self._queue.join()
            self._queue.failures.report_unless_readable()

    def terminate_workers(self) -> None:
        """Shut down, and stop the running calls too, whose futures raise `BrokenProcessPool`."""
        self._queue.close(cancel=True)
        self._queue.abort(BrokenProcessPool("the workers were terminated"))
        self._queue.join()
        self._queue.failures.report_unless_readable()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # Ctrl-C would reach the workers of a process pool too.
        if kind is not None and issubclass(kind, KeyboardInterrupt):
            self.terminate_workers()
        else:
            self.shutdown()


def failures_of(executor: Executor) -> Failures:
    """Return the record of an executor's failures. A method would be public."""
    return executor._queue.failures  # noqa: SLF001


def submit_chunks(
    executor: Executor, function: Callable[..., T], calls: Iterator[tuple[Any, ...]], size: int
) -> Iterator[Future[list[T]]]:
    """Return an iterator that submits the next `size` calls as one task, and yields the future of their values."""
    queue = executor._queue  # noqa: SLF001
    has_per_call_files = bool(queue.sender.inputs.selectors)
    if size > 1 and has_per_call_files:
        raise ValueError("calls with their own input files need chunksize=1")
    name = name_of(function)
    chunks = iter(lambda: list(itertools.islice(calls, size)), [])
    return (queue.submit(name, _remote.call_each, (function, chunk), {}, as_given=(chunk[0], {})) for chunk in chunks)


def pickling_variables_once(*iterables: Iterable[Any]) -> contextlib.AbstractContextManager[None]:
    """Return a context in which the user's variables are pickled only once, unless iterating could change them."""
    return contextlib.nullcontext() if any(map(may_run_code, iterables)) else one_submission()


def _refuse_disk_shuffle(obj: Any) -> None:
    """Raise for the classes and objects of partd, through whose temporary files Dask's workers exchange rows."""
    kind = obj if isinstance(obj, type) else type(obj)
    if str(kind.__module__).startswith("partd."):
        detail = "Dask would shuffle through a temporary folder, which the workers do not share"
        fix = 'call `dask.config.set({"dataframe.shuffle.method": "tasks"})` before you build the graph'
        raise UnpicklableError(detail, "unpicklable", [fix])


def may_run_code(iterable: Iterable[Any]) -> bool:
    """Return whether reading the next item could run the user's code, and so change a variable."""
    if isinstance(iterable, Iterator):
        return type(iterable) not in (itertools.repeat, itertools.count)
    return type(iterable).__module__.partition(".")[0] not in ("builtins", "numpy", "pandas")


def _check_positive(**counts: int | None) -> None:
    for name, count in counts.items():
        if count is not None and not hasattr(count, "__index__"):
            raise TypeError(f"{name} must be an integer or None")
        if count is not None and count <= 0:
            raise ValueError(f"{name} must be greater than 0")


def _results(futures: deque[Future[Any]], unsent: Iterator[Future[Any]], deadline: float | None) -> Iterator[Any]:
    """Yield the values in order, and submit one `unsent` call for each. If the reader stops, cancel the rest."""
    try:
        while futures:
            timeout = None if deadline is None else deadline - time.monotonic()
            futures[0].exception(timeout)  # Waits without raising the call's exception.
            futures.extend(itertools.islice(unsent, 1))
            yield futures.popleft().result()
    finally:
        for future in futures:
            future.cancel()
