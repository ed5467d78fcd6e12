"""Jobs on two real agents, of which one is broken. The sound one is kept busy until the other has failed."""

from __future__ import annotations

import os
import shutil
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from cluster import WAIT_SECONDS_MAX, Cluster, wait_until

import forge_hub

TASK_COUNT = 8
ERROR = "cannot load libfit.so"


@dataclass
class Fleet:
    cluster: Cluster
    hub: forge_hub.Client
    #: The job that occupies the sound agent.
    blocker: forge_hub.Job[Any]
    broken_agent: str


def add_agent(cluster: Cluster, name: str) -> None:
    """Start an agent with its own value of the secret LIBRARY, and its own folder of packages."""
    index = cluster.folder / f"{name}-index"
    index.mkdir()
    variables = {"LIBRARY": f"{name}-library", "UV_OFFLINE": "1", "UV_FIND_LINKS": str(index)}
    cluster.add_agent(name, "--secret LIBRARY", cpus=1, variables=variables)


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with Cluster() as cluster:
        cluster.start_team()
        cluster.make_current()
        add_agent(cluster, "sound")
        with forge_hub.Client() as hub:
            hub._pins_packages = False
            blocker = hub.job(cluster.json("run --detach -- tail -f /dev/null")["id"])
            wait_until(lambda: blocker.status()["progress"]["running"])
            add_agent(cluster, "broken")
            yield Fleet(cluster, hub, blocker, cluster.get("/v1/agents")["data"][1]["id"])


def start_command(fleet: Fleet, condition: str) -> Any:
    """Start tasks that fail unless a shell's `condition` holds, and wait until the broken agent is at its limit."""
    script = f"{condition} || (echo {ERROR} >&2; exit 3)"
    line = f"run --detach --secret LIBRARY --each n=1..{TASK_COUNT} -- sh -c '{script}' {{n}}"
    job = fleet.hub.job(fleet.cluster.json(line)["id"])
    wait_until(lambda: job.status().get("provisional_failures") == {"count": 2, "detail": "exited with code 3"})
    return job


def finish(fleet: Fleet, job: Any) -> dict[str, Any]:
    """Check that a job loses no task and names the broken agent, and return that agent's failure."""
    fleet.blocker.cancel()
    assert len(job.result(timeout=WAIT_SECONDS_MAX)) == TASK_COUNT
    (failure,) = job.machines_set_aside()
    assert failure["agent"] == fleet.broken_agent
    named = f"set aside {failure['host']} ({fleet.broken_agent})"
    assert named in repr(job)
    assert named in fleet.cluster.forge(f"job show {job.id}")
    agent = fleet.cluster.get(f"/v1/agents/{fleet.broken_agent}")
    assert [by["job"] for by in agent["set_aside_by"]] == [job.id]
    return dict(failure)


def test_command_loses_no_task(fleet: Fleet) -> None:
    job = start_command(fleet, "test $LIBRARY = sound-library")
    assert finish(fleet, job)["detail"] == "exited with code 3"
    assert f"| {ERROR}" in fleet.cluster.forge(f"job show {job.id}")


def test_function_loses_no_call(fleet: Fleet) -> None:
    def fit(item: int) -> int:
        if os.environ["LIBRARY"] != "sound-library":
            raise OSError("cannot load libfit.so")
        return item

    job = fleet.hub.options(secrets=["LIBRARY"]).map_async(fit, range(TASK_COUNT))
    wait_until(lambda: job.status().get("provisional_failures"))
    assert finish(fleet, job)["detail"] == f"raised OSError: {ERROR}"


def test_failed_build_loses_no_call(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("UV_FIND_LINKS", str(Path("sound-index").absolute()))
    monkeypatch.setenv("UV_OFFLINE", "1")
    if not shutil.which("uv"):
        pytest.skip("requires uv")
    with zipfile.ZipFile("sound-index/fitting-1.0-py3-none-any.whl", "w") as wheel:
        wheel.writestr("fitting-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: fitting\nVersion: 1.0\n")
        wheel.writestr("fitting-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("fitting-1.0.dist-info/RECORD", "")
    job = fleet.hub.options(packages=["fitting==1.0"]).map_async(abs, range(TASK_COUNT))
    wait_until(lambda: job.status()["progress"]["failed_attempts"])
    fleet.blocker.cancel()
    assert job.result(timeout=WAIT_SECONDS_MAX) == list(range(TASK_COUNT))
    assert "cannot install the job's software" in str([task.attempts() for task in job.tasks()])


def test_program_that_fails_everywhere_shows_its_error_at_once(fleet: Fleet) -> None:
    job = start_command(fleet, "false")
    assert job.status()["progress"]["queued"] == len(job.tasks("queued")) == TASK_COUNT
    shown = fleet.cluster.forge(f"job show {job.id}")
    assert "provisional failure on" in shown
    assert shown.count(f"| {ERROR}") == 1, shown
    assert ERROR in job.log(1, "stderr")

    fleet.blocker.cancel()
    wait_until(job.done)
    assert len(job.tasks("failed")) == TASK_COUNT
    assert [attempt["outcome"] for attempt in job.tasks()[1].attempts()] == ["task_failed", "task_failed"]
    assert job.machines_set_aside() == []
