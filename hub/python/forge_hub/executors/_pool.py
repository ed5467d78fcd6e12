"""A `multiprocessing.Pool` on top of an executor.

A *chunk* is a group of calls that run as one task, or the future of their values. A *feeder* is a thread that reads the
iterable of an `imap`, submits its chunks, and passes them to `Results.feed`.
"""

from __future__ import annotations

import itertools
import multiprocessing
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from concurrent.futures import CancelledError, Future, wait
from typing import Any, Generic, TypeVar

from ._executor import Executor, failures_of, may_run_code, pickling_variables_once, submit_chunks
from ._failures import CallFuture

T = TypeVar("T")
Callback = Callable[[Any], object] | None

#: By default, a map has at least this many tasks, and four for each worker, as far as it has items.
CHUNKS_MIN = 1024
#: How many unfinished tasks `imap` keeps ahead of the workers. It reads further items in the background.
AHEAD_MAX = 1024


class AsyncResult(Generic[T]):
    """The result of a `Pool`'s asynchronous methods, like `multiprocessing.pool.AsyncResult`."""

    def __init__(self, future: Future[T]) -> None:
        self._future = future

    def ready(self) -> bool:
        """Return whether the calls have finished."""
        return self._future.done()

    def successful(self) -> bool:
        """Return whether no call has raised. Raises `ValueError` unless they have finished."""
        if not self.ready():
            raise ValueError(f"{self!r} not ready")
        return self._future.exception() is None

    def wait(self, timeout: float | None = None) -> None:
        """Wait until the calls have finished, or for `timeout` seconds."""
        wait([self._future], timeout)

    def get(self, timeout: float | None = None) -> T:
        """Return the value or raise the exception. Raises `multiprocessing.TimeoutError` after `timeout` seconds."""
        self.wait(timeout)
        if not self.ready():
            raise multiprocessing.TimeoutError
        return self._future.result()


class Results(Iterator[T]):
    """The values of an `imap`. After an exception, it continues with the next chunk."""

    def __init__(self, is_ordered: bool) -> None:
        self._is_ordered = is_ordered
        #: The chunks in the order in which they are read, and their total number once `feed` knows it.
        self._arrivals: queue.SimpleQueue[Future[list[T]] | int] = queue.SimpleQueue()
        self._chunk_count: int | None = None
        self._read_count = 0
        self._awaited: Future[list[T]] | None = None
        self._values: deque[T] = deque()
        self._reading = threading.Lock()

    def feed(self, chunks: Iterator[Future[list[T]]]) -> None:
        """Queue each chunk for the reader, and then their total number. An iterator's error becomes a failed chunk."""
        count = 0
        try:
            for chunk in chunks:
                count += 1
                if self._is_ordered:
                    self._arrivals.put(chunk)
                else:
                    chunk.add_done_callback(self._arrivals.put)
        except Exception as error:
            failed: Future[list[T]] = Future()
            failed.set_exception(error)
            self._arrivals.put(failed)
            count += 1
        self._arrivals.put(count)

    def __next__(self) -> T:
        return self.next()

    def next(self, timeout: float | None = None) -> T:
        """Return the next value. Raises `multiprocessing.TimeoutError` after `timeout` seconds."""
        with self._reading:
            if not self._values:
                self._values.extend(self._next_finished(timeout).result())
            return self._values.popleft()

    def _next_finished(self, timeout: float | None) -> Future[list[T]]:
        """Wait for the next chunk to finish. After a timeout, the same one is awaited again."""
        started = time.monotonic()
        chunk = self._awaited = self._awaited or self._next_chunk(timeout)
        wait([chunk], None if timeout is None else timeout - (time.monotonic() - started))
        if not chunk.done():
            raise multiprocessing.TimeoutError
        self._awaited = None
        return chunk

    def _next_chunk(self, timeout: float | None) -> Future[list[T]]:
        """Return the next chunk from `_arrivals`, where `feed` puts the chunks and, at some point, their number."""
        while self._read_count != self._chunk_count:
            try:
                arrival = self._arrivals.get(timeout=timeout)
            except queue.Empty:
                raise multiprocessing.TimeoutError from None
            if isinstance(arrival, Future):
                self._read_count += 1
                return arrival
            self._chunk_count = arrival
        raise StopIteration


class Pool:
    """Runs calls on the hub, in place of a `multiprocessing.Pool`, whose methods it has. `Client.pool` returns one.

    The calls of a chunk form one task, so they share its time limit and fail together.
    """

    def __init__(self, executor: Executor, has_per_call_files: bool) -> None:
        self._executor = executor
        self._has_per_call_files = has_per_call_files
        self._is_closed = False
        self._is_terminated = False
        self._unfinished: set[Future[Any]] = set()
        #: The threads that read the iterators of `imap`.
        self._feeders: list[threading.Thread] = []

    @property
    def _processes(self) -> int:
        """The number of workers, under the standard library's private name, which many scripts read."""
        return self._executor._max_workers  # noqa: SLF001

    def apply(self, func: Callable[..., T], args: Iterable[Any] = (), kwds: Mapping[str, Any] | None = None) -> T:
        """Return ``func(*args, **kwds)``."""
        return self.apply_async(func, args, kwds).get()

    def apply_async(
        self,
        func: Callable[..., T],
        args: Iterable[Any] = (),
        kwds: Mapping[str, Any] | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult[T]:
        """Start an `apply`. One of the callbacks gets its value or its exception, before the result is ready."""
        self._check_running()
        future = self._track(self._executor.submit(func, *args, **(kwds or {})))
        return self._result_of(future, callback, error_callback)

    def map(self, func: Callable[..., T], iterable: Iterable[Any], chunksize: int | None = None) -> list[T]:
        """Return ``func(item)`` for each item. If calls fail, the first exception is raised once all have finished."""
        return self.map_async(func, iterable, chunksize).get()

    def map_async(
        self,
        func: Callable[..., T],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult[list[T]]:
        """Start a `map`, with callbacks as for `apply_async`."""
        return self.starmap_async(func, zip(iterable), chunksize, callback, error_callback)

    def starmap(self, func: Callable[..., T], iterable: Iterable[Any], chunksize: int | None = None) -> list[T]:
        """Like `map`, with ``func(*item)``."""
        return self.starmap_async(func, iterable, chunksize).get()

    def starmap_async(
        self,
        func: Callable[..., T],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult[list[T]]:
        """Start a `starmap`, with callbacks as for `apply_async`."""
        self._check_running()
        calls = [tuple(args) for args in iterable]
        if chunksize is None or not calls:
            chunksize = self._default_chunksize(len(calls))
        with pickling_variables_once(calls):
            chunks = list(self._submit(func, iter(calls), chunksize))
        return self._result_of(_concatenated(chunks), callback, error_callback)

    def imap(self, func: Callable[..., T], iterable: Iterable[Any], chunksize: int = 1) -> Results[T]:
        """Like `map`, but return an iterator that yields each value as soon as those before it are there."""
        return self._imap(func, iterable, chunksize, is_ordered=True)

    def imap_unordered(self, func: Callable[..., T], iterable: Iterable[Any], chunksize: int = 1) -> Results[T]:
        """Like `imap`, in the order in which the calls finish."""
        return self._imap(func, iterable, chunksize, is_ordered=False)

    def close(self) -> None:
        """Accept no more calls."""
        self._is_closed = True
        if not any(map(threading.Thread.is_alive, self._feeders)):
            self._executor.shutdown(wait=False)

    def terminate(self) -> None:
        """Close the pool, and stop the calls that have not finished."""
        self._is_closed = self._is_terminated = True
        if all(future.done() for future in self._unfinished.copy()):
            self._executor.shutdown()
        else:
            self._executor.terminate_workers()

    def join(self) -> None:
        """Wait until the calls of a closed pool have finished, and its workers have exited."""
        if not self._is_closed:
            raise ValueError("Pool is still running")
        while self._feeders and not self._is_terminated:
            self._feeders.pop().join()
        self._executor.shutdown()

    def __enter__(self) -> Pool:
        self._check_running()
        return self

    def __exit__(self, *_: object) -> None:
        self.terminate()

    def _default_chunksize(self, call_count: int) -> int:
        if self._has_per_call_files:
            # Input files belong to a task, and so to a whole chunk.
            return 1
        return max(1, call_count // max(CHUNKS_MIN, 4 * self._processes))

    def _check_running(self) -> None:
        if self._is_closed:
            raise ValueError("Pool not running")

    def _track(self, future: Future[T]) -> Future[T]:
        self._unfinished.add(future)
        future.add_done_callback(self._unfinished.discard)
        return future

    def _submit(self, func: Callable[..., T], calls: Iterator[Any], chunksize: int) -> Iterator[Future[list[T]]]:
        if chunksize < 1:
            raise ValueError(f"Chunksize must be 1+, not {chunksize}")
        return map(self._track, submit_chunks(self._executor, func, calls, chunksize))

    def _imap(self, func: Callable[..., T], iterable: Iterable[Any], chunksize: int, is_ordered: bool) -> Results[T]:
        """Submit a short collection at once, and read any other iterable in a thread that waits for the workers."""
        self._check_running()
        # A chunk is submitted when this iterator reaches it.
        chunks = self._submit(func, zip(iterable), chunksize)
        results = Results[T](is_ordered)
        window = self._processes + AHEAD_MAX
        is_short = isinstance(iterable, Sized) and not may_run_code(iterable) and len(iterable) <= window * chunksize
        if is_short:
            with pickling_variables_once(iterable):
                results.feed(chunks)
        else:
            # The iterable may be endless, or may block until the user has read earlier results.
            feeder = threading.Thread(target=results.feed, args=(_throttled(chunks, window),), daemon=True)
            feeder.start()
            self._feeders = [*filter(threading.Thread.is_alive, self._feeders), feeder]
        return results

    def _result_of(self, source: Future[T], callback: Callback, error_callback: Callback) -> AsyncResult[T]:
        """Return a result that has the outcome of `source` once the matching callback has run."""
        failures = failures_of(self._executor)
        result: Future[T] = CallFuture(failures)

        def finish(done: Future[T]) -> None:
            # The base class's method does not count as the script's reading the exception.
            error = CancelledError() if done.cancelled() else Future.exception(done)
            if error is None:
                notify_and_settle(callback, result.set_result, done.result())
            else:
                if error_callback and not self._is_terminated:
                    failures.mark_seen()
                notify_and_settle(error_callback, result.set_exception, error)

        def notify_and_settle(notify: Callback, settle: Callable[[Any], None], outcome: Any) -> None:
            try:
                if notify and not self._is_terminated:
                    notify(outcome)
            finally:
                settle(outcome)

        source.add_done_callback(finish)
        return AsyncResult(result)


def _throttled(futures: Iterator[Future[T]], unfinished_max: int) -> Iterator[Future[T]]:
    """Yield futures, but wait while too many of them are unfinished."""
    room = threading.Semaphore(unfinished_max)
    for future in futures:
        future.add_done_callback(lambda _: room.release())
        yield future
        room.acquire()


def _concatenated(chunks: list[Future[list[T]]]) -> Future[list[T]]:
    """Return a future that has the values of all chunks, or the first exception, once all have finished."""
    whole: Future[list[T]] = Future()
    chunk_count = len(chunks)
    # Chunks finish on several threads, and this counter is safe without a lock.
    finished_counts = itertools.count(1)

    def finish_after_the_last(_: object) -> None:
        if next(finished_counts) < chunk_count:
            return
        try:
            whole.set_result([value for chunk in chunks for value in Future.result(chunk)])
        except BaseException as error:
            whole.set_exception(error)
        chunks.clear()

    if not chunks:
        whole.set_result([])
    for chunk in chunks:
        chunk.add_done_callback(finish_after_the_last)
    return whole
