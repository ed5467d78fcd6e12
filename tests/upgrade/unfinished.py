"""Jobs that have not ended when the upgrade begins: some of unchanged kinds, and one of a changed kind."""

import contextlib
import sys
from decimal import Decimal
from pathlib import Path

from cluster import wait_until
from history import check_sweep
from installation import OLD, OLD_PYTHONPATH
from traffic import TASK_OPTIONS, check_exit, check_nothing_ran_twice

#: The new release has another version of this kind, so it plans the job again.
CHANGED_JOB = "submit monte_carlo model=pi samples=1e8 seed=3 --shard-cells 1000000"
#: Three of eight tasks finish before the upgrade, two run through it, and three are queued. The same goes for calls.py.
HALF = """echo started >> shared/half-$0.starts
until [ $0 -le 3 ] || [ -e shared/second-half ]; do sleep 0.2; done
echo $0 > $0.txt
"""
BUILT_IN_JOBS = {
    "null": "submit null shards=100 sleep_us=100000",
}


def assignment_count(cluster, job):
    """Count the shards that a job has assigned."""
    query = f"/v1/events?subject={job}&type=shard.assigned"
    page = cluster.get(query)
    events = page["data"]
    while page.get("next_page_token"):
        page = cluster.get(f"{query}&page_token={page['next_page_token']}")
        events += page["data"]
    # Anchors spot-check the pool's machine even in a job without verification.
    work = [event["data"] for event in events if event["data"]["role"] != "anchor"]
    return sum(last - first + 1 for assigned in work for first, last in assigned["shards"])


def pause_midway(cluster, line):
    """Submit a job, and pause it once some of its shards have finished."""
    job = cluster.forge(f"{line} --max-concurrency 1 --verify none --detach -o id")
    wait_until(lambda: cluster.get(f"/v1/jobs/{job}")["progress"]["succeeded"] >= 2, f"{job} to make progress")
    cluster.forge(f"job pause {job}")
    wait_until(lambda: cluster.get(f"/v1/jobs/{job}")["progress"]["running"] == 0, f"{job} to come to rest")
    return job


def finish(cluster, job):
    cluster.forge(f"job resume {job}")
    cluster.forge(f"job wait {job}")


def check_planned_again(cluster, job):
    """The job must have the bits and the price of one that the new release runs from the start."""
    finish(cluster, job)
    fresh = cluster.forge(f"{CHANGED_JOB} --verify none --detach -o id")
    cluster.forge(f"job wait {fresh}")
    results = [cluster.json(f"job result {each}") for each in (job, fresh)]
    assert results[0] == results[1], f"the results differ: {results}"
    spent = [Decimal(cluster.get(f"/v1/jobs/{each}")["credits"]["spent"]) for each in (job, fresh)]
    assert spent[0] <= spent[1], f"the job has cost {spent[0]} instead of {spent[1]}"


@contextlib.contextmanager
def half_finished_built_in_job(cluster, report, kind):
    """The job must run each shard once, and have the same bits as one that the old release has finished."""
    reference = cluster.forge(f"{BUILT_IN_JOBS[kind]} --verify none --detach -o id")
    cluster.forge(f"job wait {reference}")
    job = pause_midway(cluster, BUILT_IN_JOBS[kind])
    before = assignment_count(cluster, job)
    yield
    with report.checking(f"the half-finished {kind} job"):
        finish(cluster, job)
        digests = {cluster.get(f"/v1/jobs/{each}")["result"]["digest"] for each in (reference, job)}
        assert len(digests) == 1, f"the results differ: {digests}"
        after = assignment_count(cluster, job) - before
        total = cluster.get(f"/v1/jobs/{job}")["progress"]["total"]
        assert 0 < after == total - before, f"{total} shards had {before} attempts before the upgrade, {after} after"


@contextlib.contextmanager
def half_finished_tasks(cluster, report):
    """The old clients wait for a command's sweep and for a map."""
    options = f"{TASK_OPTIONS} --each i=1..8 --max-concurrency 2 --output {{i}}.txt --save half".split()
    cluster.spawn("sweep", [OLD, "run", *options, "--", "sh", "-c", HALF, "{i}"])
    cluster.spawn("map", [sys.executable, Path(__file__).with_name("calls.py")], {"PYTHONPATH": OLD_PYTHONPATH})
    for task in ("half-4", "half-5", "mapped-4", "mapped-5"):
        wait_until(Path(f"shared/{task}.starts").exists, f"{task} to start")
    yield
    Path("shared/second-half").touch()
    for client in ("sweep", "map"):
        with report.checking(f"the half-finished {client}"):
            check_exit(cluster, client)
    with report.checking("the half-finished tasks"):
        check_sweep("half", 8)
        check_nothing_ran_twice()


@contextlib.contextmanager
def half_finished_jobs(cluster, report):
    """Leave jobs of unchanged kinds half finished during the block, and then see them through."""
    with (
        half_finished_built_in_job(cluster, report, "null"),
        half_finished_tasks(cluster, report),
    ):
        yield
