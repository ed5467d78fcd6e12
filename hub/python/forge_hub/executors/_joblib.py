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
from ._queue import CallQueue

if TYPE_CHECKING:
    from .._runner import Runner

#: What `Parallel` passes to every backend, and what it passes for memory mapping unless the user has set that.
_GENERAL = ("prefer", "require", "verbose", "context")
_MAPPING_DEFAULTS = {"max_nbytes": (1 << 20, None), "temp_folder": (None,), "mmap_mode": ("r", "c", None)}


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
        self._workers: CallQueue | None = None
        self._concurrency: int | None = None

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
        self._concurrency = self._concurrency or self._caller().concurrency()
        # Report at least two workers: with one, joblib would run the calls in this process.
        return max(2, self._concurrency + 1 + n_jobs)

    def configure(self, n_jobs: int = 1, parallel: Any = None, **options: Any) -> int:
        """Start a queue for one `Parallel`, whose keywords are the `options`, and return its number of workers."""
        for name, defaults in _MAPPING_DEFAULTS.items():
            if options.pop(name, None) not in defaults:
                warnings.warn(f"`{name}` has no effect, because each call gets a copy of its arrays", ForgeWarning, 4)
        self._client = options.pop("client", self._client)
        self.parallel = parallel
        self._concurrency = None
        self._options = self.backend_kwargs | {name: value for name, value in options.items() if name not in _GENERAL}
        self._n_jobs = self.effective_n_jobs(n_jobs)
        self._open()
        return self._n_jobs

    def _open(self) -> None:
        caller = self._caller()
        options = self._options
        self.terminate()
        initializer = options.get("initializer")
        self._workers = CallQueue(caller, self._n_jobs, initializer, options.get("initargs", ()), is_for_joblib=True)
        self._workers.sender.packer.reduce = _memmaps.share if caller.is_on_this_machine else None
        self.MIN_IDEAL_BATCH_DURATION = self._workers.horizon()
        self.MAX_IDEAL_BATCH_DURATION = 10 * self.MIN_IDEAL_BATCH_DURATION

    def submit(self, func: Any, callback: Callable[[Future[Any]], None] | None = None) -> Future[Any]:
        # Two `Parallel`s in one `parallel_config` share the backend, and the other may have ended.
        if self._workers is None:
            self._open()
        assert self._workers
        # The size of a batch depends on timing, so its calls must not share their arguments.
        futures = []
        for function, args, kwargs in func.items:
            # scikit-learn attaches the process's warning filters, to which any imported library may have added.
            if type(function).__module__ == "sklearn.utils.parallel" and hasattr(function, "warning_filters"):
                function = copy.copy(function)
                function.warning_filters = _pickling.portable_filters(function.warning_filters)
            single = copy.copy(func)
            single.items = [(function, args, kwargs)]
            futures.append(self._workers.submit(_calls.name_of(function), single, (), {}, (args, kwargs)))
        batch = _gather(futures)
        if callback is not None:
            batch.add_done_callback(callback)
        return batch

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def terminate(self) -> None:
        workers, self._workers = self._workers, None
        if workers:
            workers.close()
            if workers.sender.workdir_place:
                # The calls' files have to be here when `Parallel` returns.
                workers.join()
        self.reset_batch_stats()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        if self._workers:
            self._workers.abort(BrokenProcessPool("the calls were aborted"))
        if ensure_ready:
            self._open()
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
            batch.set_result([value for at in range(count) for value in values.pop(at)])

    for position, future in enumerate(futures):
        future.add_done_callback(functools.partial(note, position))
    return batch
