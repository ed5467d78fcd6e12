"""The joblib backend ``"forge"``. Importing this module imports joblib."""

from __future__ import annotations

import copy
import functools
import threading
import warnings
from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures.process import BrokenProcessPool
from typing import TYPE_CHECKING, Any

from joblib.parallel import AutoBatchingMixin, ParallelBackendBase

from ..errors import ForgeWarning
from ..functions import _calls, _memmaps, _pickling
from ..functions.state._tracker import one_submission
from ._queue import CallQueue

if TYPE_CHECKING:
    from .._runner import Runner

#: The keywords that `Parallel` passes to every backend.
_JOBLIB_KEYWORDS = ("prefer", "require", "verbose", "context")
#: The keywords for memory mapping, each with the values that need no warning.
_MEMMAP_DEFAULTS = {"max_nbytes": (1 << 20, None), "temp_folder": (None,), "mmap_mode": ("r", "c", None)}


class Backend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """Runs joblib's calls on `client`: a `Client` or a `Runner`, by default the most recent open client.

    The other keywords are `initializer`, `initargs` and `CallOptions`.
    """

    default_n_jobs = -1
    supports_retrieve_callback = True
    supports_inner_max_num_threads = True

    def __init__(self, client: Runner, new_caller: Callable[..., _calls.Caller], **options: Any) -> None:
        super().__init__(**options)
        self._client = client
        self._new_caller = new_caller
        self._options: dict[str, Any] = dict(self.backend_kwargs)
        self._queue: CallQueue | None = None
        self._cluster_size: int | None = None

    def _caller(self) -> _calls.Caller:
        options = {name: value for name, value in self._options.items() if name not in ("initializer", "initargs")}
        limits = {}
        if self.inner_max_num_threads is not None:
            limits = dict.fromkeys(self.MAX_NUM_THREADS_VARS, self.inner_max_num_threads)
        return self._new_caller(self._client, options, limits)

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        n_jobs = n_jobs or self.default_n_jobs
        if n_jobs > 0:
            return n_jobs
        self._cluster_size = self._cluster_size or self._caller().concurrency()
        # -1 means all workers, -2 all but one, and so on.
        # Report at least two workers: with one, joblib would run the calls in this process.
        return max(2, self._cluster_size + 1 + n_jobs)

    def configure(self, n_jobs: int = 1, parallel: Any = None, **options: Any) -> int:
        """Start a queue for one `Parallel`, whose keywords are the `options`, and return its number of workers."""
        for name, defaults in _MEMMAP_DEFAULTS.items():
            if options.pop(name, None) not in defaults:
                warnings.warn(f"`{name}` has no effect, because each call gets a copy of its arrays", ForgeWarning, 4)
        self._client = options.pop("client", self._client)
        self.parallel = parallel
        self._cluster_size = None
        user_options = {name: value for name, value in options.items() if name not in _JOBLIB_KEYWORDS}
        self._options = self.backend_kwargs | user_options
        self._n_jobs = self.effective_n_jobs(n_jobs)
        self._open_queue()
        return self._n_jobs

    def _open_queue(self) -> None:
        caller = self._caller()
        if caller.workdir and caller.is_sandboxed and getattr(self.parallel, "return_generator", False):
            detail = "`return_as` a generator cannot have a `workdir`, whose changes are saved only when a loop ends"
            raise TypeError(f"{detail}; name the files in `inputs` and `outputs`")
        options = self._options
        self.terminate()
        initializer = options.get("initializer")
        self._queue = CallQueue(caller, self._n_jobs, initializer, options.get("initargs", ()), is_for_joblib=True)
        # Local workers can open memory-mapped arrays themselves, instead of getting copies.
        self._queue.sender.packer.reduce = _memmaps.share if caller.is_on_this_machine else None
        # joblib sizes its batches to take between these two durations.
        self.MIN_IDEAL_BATCH_DURATION = self._queue.horizon()
        self.MAX_IDEAL_BATCH_DURATION = 10 * self.MIN_IDEAL_BATCH_DURATION

    def submit(self, func: Any, callback: Callable[[Future[Any]], None] | None = None) -> Future[Any]:
        """Submit each call of the joblib batch `func`, and return a future for the list of their values."""
        # Two `Parallel`s in one `parallel_config` share the backend, and the other may have closed the queue.
        if self._queue is None:
            self._open_queue()
        assert self._queue
        # Submit the calls separately. Otherwise timing, which sizes the batches, would decide which share arguments.
        calls: list[tuple[Any, ...]] = []
        for function, args, kwargs in func.items:
            # scikit-learn attaches this process's warning filters, which may refer to libraries that workers lack.
            if type(function).__module__ == "sklearn.utils.parallel" and hasattr(function, "warning_filters"):
                function = copy.copy(function)
                function.warning_filters = _pickling.portable_filters(function.warning_filters)
            batch_of_one = copy.copy(func)
            batch_of_one.items = [(function, args, kwargs)]
            calls.append((_calls.name_of(function), batch_of_one, (), {}, (args, kwargs)))
        with one_submission():
            futures = [self._queue.submit(*call) for call in calls]
        batch = _gather(futures)
        if callback is not None:
            batch.add_done_callback(callback)
        return batch

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def stop_call(self) -> None:
        """Save the working directory after each loop of a `Parallel` that is reused."""
        if self._queue and self._queue.sender.remote_workdir:
            self.terminate()

    def terminate(self) -> None:
        queue, self._queue = self._queue, None
        if queue:
            queue.close()
            if queue.sender.remote_workdir:
                # The calls' files have to be here when `Parallel` returns.
                queue.join()
        self.reset_batch_stats()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        if self._queue:
            self._queue.abort(BrokenProcessPool("the calls were aborted"))
        if ensure_ready:
            self._open_queue()
        else:
            self.terminate()


def _gather(futures: list[Future[list[Any]]]) -> Future[Any]:
    """Return a future for the concatenated values, or for the first exception."""
    batch: Future[Any] = Future()
    values: dict[int, list[Any]] = {}
    count = len(futures)
    # Whichever callback takes this lock settles the batch. It is never released.
    right_to_settle = threading.Lock()

    def note(position: int, future: Future[list[Any]]) -> None:
        try:
            values[position] = future.result()
        except BaseException as error:
            if right_to_settle.acquire(blocking=False):
                batch.set_exception(error)
        if len(values) == count and right_to_settle.acquire(blocking=False):
            batch.set_result([value for index in range(count) for value in values.pop(index)])

    for position, future in enumerate(futures):
        future.add_done_callback(functools.partial(note, position))
    return batch
