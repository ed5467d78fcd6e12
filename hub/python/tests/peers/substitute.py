"""Puts a local hub in the place of the pool that PEER names, also in the interpreters that its tests start."""

import functools
import os
import types
import warnings


@functools.cache
def hub():
    import forge_hub

    return forge_hub.local(cpus=5)


if "FORGE_JOB" in os.environ:
    pass  # This is one of our workers.
elif os.environ.get("PEER") in ("cpython", "pool"):
    import concurrent.futures
    import multiprocessing

    # The suite counts as the user's code, and has the process ID in its names for temporary files.
    warnings.filterwarnings("ignore", "`test.support.os_helper.TESTFN")

    class ProcessPoolExecutor:
        def __new__(cls, max_workers=None, mp_context=None, **options):
            return hub().executor(max_workers, **options)

    concurrent.futures.ProcessPoolExecutor = ProcessPoolExecutor
    multiprocessing.Pool = lambda *args, **options: hub().pool(*args, **options)
elif os.environ.get("PEER") == "joblib":
    import joblib

    from forge_hub._runner import joblib_caller
    from forge_hub.executors._joblib import Backend

    class LokyBackend(Backend):
        default_n_jobs = 1  # Ours is -1, like Dask's, but then ours is never the default backend.

        def __init__(self, **options):
            super().__init__(hub(), joblib_caller, **options)

        @property
        def _workers(self):
            """The pool, under loky's name."""
            return self._queue

        def _open_queue(self):
            super()._open_queue()
            # `Parallel` reaches into the pool of any backend of this class.
            self._workers._temp_folder_manager = types.SimpleNamespace(set_current_context=lambda context: None)

    joblib.parallel.LokyBackend = joblib._parallel_backends.LokyBackend = LokyBackend
    joblib.register_parallel_backend("loky", LokyBackend)
