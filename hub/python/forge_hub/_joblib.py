"""The joblib backend ``"forge"``. Importing this module imports joblib."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from joblib import ParallelBackendBase

from . import _calls, _client
from ._executor import Executor

#: What a negative `n_jobs` stands for, since the size of a shared cluster is neither fixed nor visible to a project.
#: joblib keeps twice as many calls in flight.
ALL_WORKERS = 128


class Backend(ParallelBackendBase):  # type: ignore[misc]
    """Runs joblib's calls on `client`, by default the most recent open one. `options` are `CallOptions`."""

    default_n_jobs = -1
    supports_retrieve_callback = True

    def __init__(self, client: _client.Client | None = None, nesting_level: int | None = None, **options: Any) -> None:
        super().__init__(nesting_level=nesting_level)
        self._executor = Executor((client or _client.current()).options(**options), _name_of)

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        return ALL_WORKERS if n_jobs is None or n_jobs < 0 else n_jobs

    def submit(self, func: Callable[[], Any], callback: Callable[[Future[Any]], None] | None = None) -> Future[Any]:
        future = self._executor.submit(func)
        if callback is not None:
            future.add_done_callback(callback)
        return future

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        self._executor._cancel_all()
        # The caller may close the client next, and the jobs have to be cancelled by then.
        self._executor._join()


def _name_of(batch: Any) -> str:
    return _calls.name_of(batch.items[0][0])
