"""The `concurrent.futures.Executor` and the joblib backend."""

from __future__ import annotations

import asyncio
import concurrent.futures
import subprocess
import sys
import threading
import time

import pytest
from cluster import Cluster, wait_until

from forge_hub import Client, InvalidRequestError, LocalClient, _executor


def test_executor_behaves_like_the_standard_one(hub: Client) -> None:
    with hub.executor(labels={"test": "standard"}) as pool:
        assert list(pool.map(pow, range(100), [2] * 100)) == [n * n for n in range(100)]
        mixed = [pool.submit(lambda n=n: n) for n in range(3)] + [pool.submit(int, "ff", base=16)]
        raises, unpicklable = pool.submit(int, "x"), pool.submit(repr, threading.Lock())
    assert [future.result(timeout=0) for future in mixed] == [0, 1, 2, 255]
    assert type(raises.exception()) is ValueError and type(unpicklable.exception()) is InvalidRequestError
    assert 0 < len(hub.jobs(labels={"test": "standard"})) < 50
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(abs, 1)


def test_executor_serves_asyncio(hub: Client) -> None:
    async def main() -> int:
        with hub.executor() as pool:
            return await asyncio.get_running_loop().run_in_executor(pool, abs, -4)

    assert asyncio.run(main()) == 4


def test_slow_job_does_not_hold_up_others_and_a_cancel_stops_it(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_executor, "READERS_MAX", 1)
    with hub.executor(name="never ends") as pool:
        slow = pool.submit(time.sleep, 3600)
        wait_until(lambda: hub.jobs(name="never ends"))
        assert pool.submit(abs, -1).result() == 1
        assert slow.cancel() and concurrent.futures.wait([slow]).done == {slow}
    assert hub.jobs(name="never ends")[-1].state == "cancelled"


def test_rejected_job_fails_its_futures(hub: Client) -> None:
    with hub.executor(cpus=999) as pool:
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


def test_grid_search_has_the_local_scores_although_the_leader_is_killed(cluster: Cluster) -> None:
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

    with cluster.client() as client, concurrent.futures.ThreadPoolExecutor() as background:
        remote = background.submit(run, client)
        # Workers have yet to import scikit-learn, and most fits to be submitted.
        wait_until(lambda: remote.done() or any(job.tasks("running") for job in client.jobs()))
        cluster.kill_leader()
        assert not remote.done(), remote.result()
        assert remote.result() == scores()
        assert sum(len(job.tasks("succeeded")) for job in client.jobs()) == 24
