"""``await job``. The transport blocks, so the awaited jobs share a few threads, one short poll at a time."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from ..display._progress import Watch
from ..transport._waiting import Threads

if TYPE_CHECKING:
    from ._core import JobCore
    from ._job import Job

T = TypeVar("T")

#: Maximum number of threads for each event loop and client, so that one hub's outage does not hold up another's jobs.
THREADS_MAX = 16
#: How long an unfinished job keeps a thread before the next job gets it.
POLL_SECONDS = 0.25

#: The free threads, by event loop and connection. An entry lasts while any of their jobs is awaited.
_permits: weakref.WeakValueDictionary[object, asyncio.Semaphore] = weakref.WeakValueDictionary()


async def result(job: Job[T], core: JobCore, advance: Callable[[Watch, float], bool]) -> T:
    """Call `advance` until it returns True, and return the job's result."""
    key = (asyncio.get_running_loop(), id(core.transport.link))
    permits = _permits.setdefault(key, asyncio.Semaphore(THREADS_MAX))
    # There is no bar by default, because `gather` would show one for each job.
    with Watch(job.id, None, bool(core.progress)) as watch:
        is_ready = False
        while not is_ready:
            is_ready = await _in_thread(permits, lambda: advance(watch, POLL_SECONDS))
    return await _in_thread(permits, lambda: job.result(progress=False))


async def _in_thread(permits: asyncio.Semaphore, function: Callable[[], T]) -> T:
    """Call a function in a thread that holds a permit. Cancellation makes the thread give up its retries and transfers.

    `asyncio.to_thread` would occupy the application's own executor, and keep Python from exiting during an outage.
    """
    loop = asyncio.get_running_loop()
    finished = asyncio.Event()

    def notify(_: object) -> None:
        with contextlib.suppress(RuntimeError):  # The loop has been closed.
            loop.call_soon_threadsafe(permits.release)
            loop.call_soon_threadsafe(finished.set)

    await permits.acquire()
    threads = Threads()
    outcome = threads.start(function)
    outcome.add_done_callback(notify)
    try:
        await finished.wait()
    finally:
        threads.is_abandoned = True
    return outcome.result()
