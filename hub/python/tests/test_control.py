"""Each call has its own outcome, whatever its batch. Jobs can gain and lose calls while they run."""

from __future__ import annotations

import os
import time

import pytest
from cluster import wait_until

from forge_hub import Client, ConflictError, JobCancelledError


def test_only_the_call_that_failed_is_retried(hub: Client) -> None:
    def attempt(n: int) -> tuple[int, int]:
        if n % 50 == 7 and os.environ["FORGE_ATTEMPT"] == "1":
            raise OSError("flaky")
        return int(os.environ["FORGE_TASK"]), int(os.environ["FORGE_ATTEMPT"])

    job = hub.options(batch_size=25, retries=1, logs=False).map_async(attempt, range(1000))
    values = job.result()
    tasks = job.tasks()
    assert [task.params["item"] for task in tasks] == [str(n) for n in range(1000)]
    assert list(values) == [(n, 1 + (n % 50 == 7)) for n in range(1000)]
    assert [task.attempt for task in tasks] == [number for _, number in values]
    history = [(attempt["n"], attempt["outcome"], attempt["detail"]) for attempt in tasks[957].attempts()]
    assert history == [(1, "task_failed", "raised OSError: flaky"), (2, "accepted", None)]
    assert [attempt["outcome"] for attempt in tasks[956].attempts()] == ["accepted"]
    assert "OSError: flaky" in tasks[957].log("stderr", attempt=1)


def test_calls_behind_a_slow_one_do_not_wait_for_it(hub: Client) -> None:
    job = hub.options(batch_size=100).map_async(time.sleep, [600 if n == 503 else 0 for n in range(1000)])
    # The slow call's batch has no result yet, and may hold up to 99 calls before it.
    wait_until(lambda: job.status()["progress"]["succeeded"] >= 900)
    wait_until(lambda: {task.state for task in job.tasks()[504:]} == {"succeeded"})
    job.cancel_tasks([503])
    values = job.result(return_exceptions=True)
    assert {n: type(value) for n, value in enumerate(values) if value is not None} == {503: JobCancelledError}


def test_running_call_shows_its_memory_and_can_be_given_more_time(hub: Client) -> None:
    def hold(mebibytes: int) -> int:
        held = b"x" * (mebibytes << 20)
        time.sleep(10)
        return len(held) >> 20

    job = hub.options(time_limit=9, memory="2GiB", open=True).map_async(hold, [100])
    wait_until(lambda: any(task.live for task in job.tasks()))
    job.update(time_limit="1m")
    wait_until(lambda: 100 << 20 < ((job.tasks()[0].live or {}).get("memory_bytes") or 0) < 150 << 20)
    job.add(abs, [-1])
    job.close()
    assert list(job.result()) == [100, 1]
    assert [advice["python"] for advice in job.status()["advice"]] == ["memory='192MiB'", "time_limit='1m'"]


def test_open_job_yields_the_calls_that_are_added(hub: Client) -> None:
    job = hub.options(open=True).map_async(abs, [-1])
    for position, value in job.as_completed():
        if value < 8:
            assert job.add(lambda n: 2 * n, [value]) == range(position + 1, position + 2)
        else:
            job.close()
    assert job.result() == hub.job(job.id).result() == [1, 2, 4, 8]
    with pytest.raises(ConflictError):
        job.add(abs, [1])


def test_open_job_takes_commands(hub: Client) -> None:
    job = hub.options(open=True).run("echo first")
    job.add("echo {ram}", each={"ram": ["64MiB"]}, memory="{ram}")
    assert [task.log() for task in job.close().result()] == ["first\n", "64MiB\n"]
