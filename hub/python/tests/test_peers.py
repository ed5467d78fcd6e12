"""The public behaviour behind the tests of CPython and joblib that cannot pass here. See `peers/exceptions.py`."""

from __future__ import annotations

import logging
import multiprocessing
import os
import re
import signal
import sys
import threading
import time
import traceback
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from typing import Any

import pytest
from cluster import wait_until
from peers.exceptions import EXCEPTIONS

from forge_hub import Client, UnpicklableError

joblib = pytest.importorskip("joblib")


def test_each_exception_names_a_test_of_our_own() -> None:
    sources = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*.py"))
    named = {ours for tests in EXCEPTIONS.values() for ours in tests.values()}
    assert named - set(re.findall(r"^def (\w+)", sources, re.MULTILINE)) == set()


def test_killed_worker_fails_only_its_call(host: Client) -> None:
    with host.executor(1) as pool:
        assert isinstance(pool.submit(signal.raise_signal, signal.SIGKILL).exception(), BrokenProcessPool)
        assert pool.submit(abs, -1).result() == 1


def test_idle_workers_are_reused_and_all_start_when_needed(host: Client, tmp_path: Path) -> None:
    def meet(_: int) -> int:
        (tmp_path / str(os.getpid())).touch()
        while len(os.listdir(tmp_path)) < 2:
            time.sleep(0.01)
        return os.getpid()

    with host.executor(2) as pool:
        assert len({pool.submit(os.getpid).result() for _ in range(3)}) == 1
        assert len(set(pool.map(meet, range(20)))) == 2


def test_replacement_worker_is_a_new_interpreter(host: Client) -> None:
    with host.executor(1, max_tasks_per_child=1) as pool:
        assert list(pool.map(lambda mark: vars(sys).setdefault("mark", mark), range(2))) == [0, 1]


def test_unpicklable_call_does_not_block_shutdown(host: Client) -> None:
    with host.executor(2) as pool:
        pool.submit(id, 42).result()
        future = pool.submit(id, threading.Lock())
        pool.shutdown(wait=False)
        assert isinstance(future.exception(), UnpicklableError)


def test_exception_shows_the_remote_traceback(host: Client) -> None:
    def fail() -> None:
        raise RuntimeError(123)  # a remote comment

    with host.executor(1) as pool:
        error = pool.submit(fail).exception()
    assert type(error) is RuntimeError and error.args == (123,)
    assert "raise RuntimeError(123)  # a remote comment" in "".join(traceback.format_exception(error))


def test_failing_initializer_is_logged_and_breaks_its_executor(host: Client, caplog: pytest.LogCaptureFixture) -> None:
    with host.executor(1, initializer=int, initargs=("x",)) as pool:
        assert isinstance(pool.submit(abs, 1).exception(), BrokenProcessPool)
        with pytest.raises(BrokenProcessPool):
            pool.submit(abs, 1)
    assert ("concurrent.futures", logging.CRITICAL, "Exception in initializer:") in caplog.record_tuples
    assert "ValueError: invalid literal" in caplog.text


def test_joblib_loops_can_be_nested(host: Client) -> None:
    def pids(**config: Any) -> set[int]:
        import joblib

        with joblib.parallel_config(**config):
            return set(joblib.Parallel(2)(joblib.delayed(os.getpid)() for _ in range(2))) - {os.getpid()}

    with joblib.parallel_config(backend="forge", client=host):
        assert all(joblib.Parallel(2)([joblib.delayed(pids)(backend="multiprocessing")]))
    assert all(joblib.Parallel(2, backend="threading")([joblib.delayed(pids)(backend="forge", client=host)]))


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_joblib_loop_runs_inside_a_daemon_process(host: Client) -> None:
    def loop() -> None:
        with joblib.parallel_config(backend="forge", client=host):
            assert os.getpid() not in joblib.Parallel(2)(joblib.delayed(os.getpid)() for _ in range(2))

    process = multiprocessing.get_context("fork").Process(target=loop, daemon=True)
    process.start()
    process.join()
    assert process.exitcode == 0


def test_joblib_calls_a_bound_method_of_the_script(host: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    main = type(sys)("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    exec("class Rows(list):\n    def __hash__(self): return 0", vars(main))
    rows = main.Rows()
    with joblib.parallel_config(backend="forge", client=host):
        assert joblib.Parallel(2)(joblib.delayed(rows.append)(n) for n in range(3)) == [None] * 3
    assert rows == []


def test_joblib_keeps_arrays_from_a_generator_apart(host: Client) -> None:
    numpy = pytest.importorskip("numpy")
    # Each array is freed before the next is made, so their addresses recur.
    calls = (joblib.delayed(numpy.mean)(numpy.full(1 << 17, float(n))) for n in range(8))
    with joblib.parallel_config(backend="forge", client=host):
        assert joblib.Parallel(2)(calls) == list(range(8))


def test_files_of_mapped_arrays_go_with_their_worker(host: Client) -> None:
    numpy = pytest.importorskip("numpy")

    def mapped_files(_: Any) -> list[str]:
        return re.findall(r"/\S+/blobs/\w+", Path("/proc/self/maps").read_text())

    with host.executor(1) as pool:
        files = pool.submit(mapped_files, numpy.ones(1 << 18)).result()
        assert files and all(map(os.path.exists, files))
    wait_until(lambda: not any(map(os.path.exists, files)))


@pytest.mark.filterwarnings("ignore:.*tasks.*:UserWarning")
def test_discarded_joblib_generator_frees_its_workers(host: Client) -> None:
    with joblib.parallel_config(backend="forge", client=host, name="discarded"):
        endless = joblib.Parallel(2, return_as="generator")(joblib.delayed(time.sleep)(3600) for _ in range(4))
    wait_until(lambda: any(len(job.tasks("running")) == 2 for job in host.jobs(name="discarded")))
    with joblib.parallel_config(backend="forge", client=host):
        values = joblib.Parallel(2, return_as="generator")(joblib.delayed(abs)(-n) for n in range(4))
    del endless
    assert list(values) == [0, 1, 2, 3]
