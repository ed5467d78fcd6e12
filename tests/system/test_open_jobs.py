"""Additions to open jobs: repeated, concurrent, and more than the state could hold."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from forge_hub import Client
from forge_hub.errors import ConflictError
from forge_hub.files import _blobs


def echo(value: int) -> dict[str, Any]:
    return {"argv": ["sh", "-c", "echo $V"], "each": [{"name": "n", "values": [str(value)]}], "env": {"V": f"v{value}"}}


def open_job(hub: Client) -> str:
    return str(hub.request("POST", "/v1/jobs", {"kind": "command", "spec": echo(0), "open": True})["id"])


def test_executor_needs_one_job_and_counts_its_finished_additions(host: Client) -> None:
    with host.executor(1) as pool:
        jobs = {pool.submit(os.getenv, "FORGE_JOB").result() for _ in range(100)}
    assert len(jobs) == 1
    assert host.job(str(jobs.pop())).wait().status()["metadata"]["tasks"] == 100


def test_repeated_addition_is_recognized_even_after_the_job_has_ended(hub: Client) -> None:
    job = open_job(hub)
    path = f"/v1/jobs/{job}/tasks"
    body = {"first": 1, "spec": echo(1)}
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(lambda _: hub.request("POST", path, body), range(4))) == [{"first": 1, "count": 1}] * 4
    for change in ({"nonce": "rival"}, {"first": 0}, {"first": 3}):
        with pytest.raises(ConflictError) as conflict:
            hub.request("POST", path, {**body, **change})
        assert conflict.value.problem["next_task"] == 2
    hub.request("POST", f"/v1/jobs/{job}/close", {})
    assert hub.job(job).wait().status()["progress"]["total"] == 2
    assert hub.request("POST", path, body) == {"first": 1, "count": 1}


def test_identical_concurrent_additions_all_run(hub: Client) -> None:
    calls = hub.options(open=True).map_async(abs, [-1])
    commands = hub.options(open=True).run(["true"])
    with ThreadPoolExecutor(8) as threads:
        added = threads.map(lambda _: calls.add(abs, [-1]), range(16))
        assert sorted(tasks.start for tasks in added) == list(range(1, 17))
        list(threads.map(lambda _: commands.add(["true"]), range(16)))
    assert calls.close().result() == [1] * 17
    assert commands.close().wait().status()["progress"]["succeeded"] == 17


def test_added_commands_keep_their_programs_and_variables_when_those_leave_the_state(hub: Client) -> None:
    job = open_job(hub)
    hub.request("POST", f"/v1/jobs/{job}/pause", {})
    for task in range(1, 200):
        hub.request("POST", f"/v1/jobs/{job}/tasks", {"first": task, "spec": echo(task)})
    for action in ("resume", "close"):
        hub.request("POST", f"/v1/jobs/{job}/{action}", {})
    assert hub.job(job).wait().state == "succeeded"
    rows = hub._transport.items(f"/v1/jobs/{job}/tasks")
    assert [row["params"]["n"] for row in rows] == [str(task) for task in range(200)]
    assert hub.request("GET", f"/v1/jobs/{job}/tasks/1/log")["data"] == "v1\n"


def test_addition_may_name_a_private_blob_that_has_left_the_state(hub: Client) -> None:
    job = hub.options(open=True).map_async(abs, [-1])
    spec = job.status()["request"]["spec"]
    blobs = [_blobs.upload(hub._transport, [os.urandom(16)], is_private=True) for _ in range(257)]
    for task, objects in enumerate([blobs[:1], blobs[1:], blobs[:1]], start=1):
        hub.request("POST", f"/v1/jobs/{job.id}/tasks", {"first": task, "spec": spec | {"objects": objects}})
    assert job.close().wait().state == "succeeded"


def test_inputs_of_additions_do_not_accumulate_in_the_state(hub: Client) -> None:
    def measure(*arguments: bytes) -> tuple[str, int]:
        return os.environ["FORGE_JOB"], sum(map(len, arguments))

    shared: Any = hub.put(os.urandom(2 << 20))
    with hub.executor(1) as pool:
        job, _ = pool.submit(measure).result()
        for _ in range(400):
            assert pool.submit(measure, shared, os.urandom(10_000)).result() == (job, (2 << 20) + 10_000)
        assert 200 < len(list(hub._transport.items("/v1/blobs", {"job": job}))) < 270
