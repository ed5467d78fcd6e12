"""The `concurrent.futures.Executor` and the joblib backend."""

from __future__ import annotations

import asyncio
import concurrent.futures
import itertools
import os
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, wait_until
from urllib3.exceptions import ProtocolError

import forge_hub
from forge_hub import (
    Client,
    InvalidRequestError,
    JobCancelledError,
    LocalClient,
    UnpicklableError,
)
from forge_hub.transport import _transport


def test_executor_behaves_like_the_standard_one(hub: Client) -> None:
    with hub.options(labels={"test": "standard"}).executor() as pool:
        assert list(pool.map(pow, range(100), [2] * 100)) == [n * n for n in range(100)]
        mixed = [pool.submit(lambda n=n: n) for n in range(3)] + [pool.submit(int, "ff", base=16)]
        raises, unpicklable = pool.submit(int, "x"), pool.submit(repr, threading.Lock())
    assert [future.result(timeout=0) for future in mixed] == [0, 1, 2, 255]
    assert type(raises.exception()) is ValueError and type(unpicklable.exception()) is UnpicklableError
    (job,) = hub.jobs(labels={"test": "standard"})
    assert len(job.wait().tasks()) == 105
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(abs, 1)


def test_executor_serves_asyncio(hub: Client) -> None:
    async def main() -> int:
        with hub.executor() as pool:
            return await asyncio.get_running_loop().run_in_executor(pool, abs, -4)

    assert asyncio.run(main()) == 4


def test_cancelled_call_never_runs_and_a_running_one_can_only_be_terminated(hub: Client) -> None:
    pool = hub.options(name="never ends").executor(1)
    slow, waiting = pool.submit(time.sleep, 3600), pool.submit(abs, 1)
    assert slow.running() and not slow.cancel()
    assert not waiting.running() and waiting.cancel() and concurrent.futures.wait([waiting]).done == {waiting}
    with pytest.raises(concurrent.futures.TimeoutError):
        next(pool.map(abs, [1, 2], timeout=0))
    wait_until(lambda: any(job.tasks("running") for job in hub.jobs(name="never ends")))
    pool.terminate_workers()
    assert isinstance(slow.exception(0), BrokenProcessPool)
    assert [task.state for task in hub.job("never ends").wait().tasks()] == ["cancelled"]


def test_cancelling_the_job_breaks_its_executor(hub: Client) -> None:
    with hub.options(name="unwanted").executor(1) as pool:
        futures = [pool.submit(time.sleep, 3600) for _ in range(3)]
        wait_until(lambda: any(job.tasks("running") for job in hub.jobs(name="unwanted")))
        hub.job("unwanted").cancel()
    assert [type(future.exception()) for future in futures] == [JobCancelledError] * 3


def test_workers_are_limited_and_keep_their_state_across_additions(hub: Client) -> None:
    with hub.options(name="counter").executor(1, initializer=lambda: vars(sys).update(count=itertools.count())) as pool:
        assert sorted(pool.map(lambda _: next(vars(sys)["count"]), range(40), buffersize=5)) == list(range(40))
    assert [job.wait().state for job in hub.jobs(name="counter")] == ["succeeded"]


def test_executor_rides_out_an_outage_and_repeats_no_call(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    send, losses = _transport.Transport.send, {"GET": 4, "POST": 4}

    def lose_responses(self: Any, node: str, method: str, path: str, **options: Any) -> Any:
        response = send(self, node, method, path, **options)
        if losses.get(method):
            losses[method] -= 1
            raise ProtocolError("no network")
        return response

    with hub.options(name="outage").executor() as pool:
        assert pool.submit(abs, -1).result() == 1
        monkeypatch.setattr(_transport, "RETRY_SECONDS", 0)
        monkeypatch.setattr(_transport.Transport, "send", lose_responses)
        assert pool.submit(abs, -2).result() == 2
    assert not any(losses.values()) and len(hub.job("outage").tasks()) == 2


def test_timeout_holds_if_the_hub_is_silent(hub: LocalClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_transport, "SILENCE_SECONDS", 3600)
    monkeypatch.setattr(_transport, "OVERTIME_SECONDS", 0.1)
    with Client(hub.url, hub.key) as client, socket.create_server(("127.0.0.1", 0)) as silent:
        job = client.submit(abs, 1)
        client._transport.link.url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(TimeoutError):
            job.result(timeout=0.1)


def test_map_with_a_buffer_reads_an_endless_iterable(hub: Client) -> None:
    with hub.executor() as pool:
        values = pool.map(str, items := itertools.count(), buffersize=2, chunksize=2)
        assert list(itertools.islice(values, 4)) == list("0123") and next(items) == 8


def test_options_that_would_have_no_effect_are_rejected(hub: Client, host: Client) -> None:
    for option in ("mp_context", "max_concurrency", "open"):
        with pytest.raises(TypeError, match=option):
            hub.options(**{option: 1}).executor()
    with pytest.raises(InvalidRequestError, match="isolate=True"):
        host.options(network=False).executor()


def test_dask_and_joblib_see_the_size_of_the_cluster() -> None:
    dask, joblib = pytest.importorskip("dask"), pytest.importorskip("joblib")
    with (
        forge_hub.local(cpus=6) as hub,
        hub.options(cpus=2).executor() as pool,
        joblib.parallel_config(backend="forge"),
    ):
        assert (pool._max_workers, joblib.effective_n_jobs(-1), joblib.effective_n_jobs(-2)) == (3, 6, 5)
        assert dask.delayed(sum)([dask.delayed(abs)(-n) for n in range(5)]).compute(scheduler=pool) == 10


def test_dask_shuffle_is_right_or_refused(hub: Client) -> None:
    dask, bag, frames = map(pytest.importorskip, ["dask", "dask.bag", "dask.dataframe"])

    def shuffles() -> list[object]:
        left = frames.from_dict({"key": range(100)}, npartitions=3)
        right = frames.from_dict({"key": range(99, -1, -1)}, npartitions=3)
        return [left.merge(right), bag.from_sequence([*range(100)] * 2, npartitions=3).groupby(str)]

    with hub.executor(2) as pool:
        for graph in shuffles():
            with pytest.raises(forge_hub.UnpicklableError, match="Dask would shuffle"):
                dask.compute(graph, scheduler=pool)
        with dask.config.set({"dataframe.shuffle.method": "tasks"}):
            assert [len(dask.compute(graph, scheduler=pool)[0]) for graph in shuffles()] == [100, 100]


def test_joblib_fills_a_memory_map_or_refuses_to(hub: Client, host: Client, tmp_path: Path) -> None:
    joblib, numpy = pytest.importorskip("joblib"), pytest.importorskip("numpy")
    output = numpy.memmap(tmp_path / "output", mode="w+", shape=3)
    calls = [joblib.delayed(lambda array, n: array.fill(n + 1))(output[n : n + 1], n) for n in range(3)]
    with pytest.raises(ValueError, match="read-only"), joblib.parallel_config(backend="forge", client=hub):
        joblib.Parallel()(calls)
    with joblib.parallel_config(backend="forge", client=host):
        joblib.Parallel()(calls)
    assert list(output) == [1, 2, 3]


def test_rejected_job_fails_its_futures(hub: Client) -> None:
    with hub.options(cpus=999).executor() as pool:
        assert isinstance(pool.submit(abs, 1).exception(), InvalidRequestError)


def test_backend_is_registered_whichever_is_imported_first(hub: LocalClient) -> None:
    pytest.importorskip("joblib")
    use = "print(joblib.Parallel(backend='forge')(joblib.delayed(os.getenv)(name) for name in ['FORGE_TASK']))"
    connect = f"hub = forge_hub.Client({hub.url!r}, {hub.key!r}); hub._pins_packages = False"
    for imports in ("forge_hub, joblib", "joblib, forge_hub"):
        script = f"import os, {imports}; {connect}; {use}"
        assert subprocess.check_output([sys.executable, "-c", script], text=True) == "['0']\n"


def test_joblib_streams_values_and_an_exception_cancels_the_rest(hub: Client) -> None:
    joblib = pytest.importorskip("joblib")
    with joblib.parallel_config(backend="forge", client=hub, labels={"test": "joblib"}):
        values = joblib.Parallel(n_jobs=4, return_as="generator")(joblib.delayed(abs)(-n) for n in range(30))
        assert list(values) == list(range(30))
        with pytest.raises(ValueError, match="non-negative"):
            joblib.Parallel()(joblib.delayed(time.sleep)(seconds) for seconds in (-1, 3600))
    jobs = hub.jobs(labels={"test": "joblib"})
    assert jobs, "the backend dropped its options"
    wait_until(lambda: all(job.done() for job in jobs))


def test_grid_search_has_the_local_scores_although_the_leader_is_killed(
    cluster: Cluster, leader_client: forge_hub.Client
) -> None:
    joblib = pytest.importorskip("joblib")
    pytest.importorskip("sklearn")
    from sklearn.datasets import load_digits
    from sklearn.model_selection import GridSearchCV, KFold
    from sklearn.tree import DecisionTreeClassifier

    x, y = load_digits(return_X_y=True)

    def scores() -> list[list[float]]:
        search = GridSearchCV(DecisionTreeClassifier(random_state=0), {"max_depth": range(1, 9)}, cv=KFold(3))
        results = search.fit(x, y).cv_results_
        return [list(results[f"split{fold}_test_score"]) for fold in range(3)]

    def run(client: Client) -> list[list[float]]:
        with joblib.parallel_config(backend="forge", client=client, n_jobs=4, memory="500M"):
            return scores()

    with leader_client as client, concurrent.futures.ThreadPoolExecutor() as background:
        remote = background.submit(run, client)
        # Workers have yet to import scikit-learn, and most fits to be submitted.
        wait_until(lambda: remote.done() or any(job.tasks("running") for job in client.jobs()))
        cluster.kill(cluster.leader())
        assert not remote.done(), remote.result()
        assert remote.result() == scores()
        assert sum(len(job.tasks("succeeded")) for job in client.jobs()) == 24


def test_script_prints_the_same_as_with_a_process_pool(tmp_path_factory: pytest.TempPathFactory) -> None:
    script, environment = (
        Path(__file__).with_name("script.py"),
        os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])},
    )
    ours, theirs = (
        subprocess.check_output(
            [sys.executable, script, kind], cwd=tmp_path_factory.mktemp(kind), env=environment, text=True
        )
        for kind in ("forge", "pool")
    )
    assert ours == theirs


def test_workers_see_the_globals_that_each_job_was_sent_with(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "__main__", main := type(sys)("__main__"))
    exec("class Model:\n    def rate(self): return rate", vars(main))
    for main.rate in (1, 2, 1):
        assert hub.options(env={"TEST": "globals"}).submit(main.Model().rate).result() == main.rate
    exec("def start():\n    global rate\n    rate = 5", vars(main))
    with hub.executor(1, initializer=main.start) as pool:
        assert pool.submit(lambda model: model.rate(), hub.put(main.Model())).result() == 5
        main.rate = 3
        assert pool.submit(main.Model().rate).result() == 3


def test_call_that_waits_for_a_job_holds_up_no_other(hub: Client) -> None:
    with hub.executor(1) as pool:
        blocked = pool.submit(repr, endless := hub.submit(time.sleep, 3600))
        assert pool.submit(abs, -1).result() == 1 and not blocked.running()
        endless.cancel()
        assert endless.id in str(blocked.exception()) and pool.submit(abs, -2).result() == 2


def test_worker_is_replaced_after_its_share_of_calls(host: Client) -> None:
    with host.executor(1, max_tasks_per_child=3) as pool:
        workers = list(pool.map(lambda _: os.getpid(), range(11)))
    assert [workers.count(worker) for worker in dict.fromkeys(workers)] == [3, 3, 3, 2]
