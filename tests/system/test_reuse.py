"""Results that a job takes over from earlier ones, which may be deleted afterwards."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from cluster import Cluster

from forge_hub import Client, ForgeError


def test_retries_keep_scattered_batches_of_values_when_the_originals_are_deleted(host: Client, tmp_path: Path) -> None:
    def call(n: int) -> tuple[int, str, bytes]:
        if n % 8 == 7 and n >= int(limit.read_text()):
            raise ValueError(n)
        return n, os.environ["FORGE_JOB"], bytes(100_000 if n == 0 else 0)

    # The successes form more ranges than one event has room for.
    limit = tmp_path / "limit"
    limit.write_text("0")
    jobs = [host.options(batch_size=50, logs=False).map_async(call, range(9000)).wait()]
    for fixed in (8000, 9000):
        limit.write_text(str(fixed))
        jobs.append(jobs[-1].retry().wait())
        host.request("DELETE", f"/v1/jobs/{jobs[-2].id}")
    values = host.job(jobs[-1].id).result()
    assert [value[:2] for value in values] == [(n, jobs[0 if n % 8 < 7 else 1 + n // 8000].id) for n in range(9000)]
    assert len(values[0][2]) == 100_000


def test_added_commands_are_reused_under_other_numbers(hub: Client) -> None:
    runner = hub.options(set={"unnumbered": True})
    earlier = runner.options(open=True).run("echo {n}", each={"n": [1]})
    for n in (2, 3):
        earlier.add("echo {n}", each={"n": [n]})
    job = runner.run("echo {n}", each={"n": [3, 0, 1, 2]}, reuse=earlier.close().wait()).wait()
    hub.request("DELETE", f"/v1/jobs/{earlier.id}")
    assert job.status()["progress"]["reused"] == 3
    logs = [hub.request("GET", f"/v1/jobs/{job.id}/tasks/{task}/log")["data"] for task in range(4)]
    assert logs == ["3\n", "0\n", "1\n", "2\n"]


def test_reuse_says_what_it_has_not_compared(lab: Cluster) -> None:
    for each in ("", "--each n=1,2"):
        line = f"forge run --name compared --reuse compared {each} -- true 2>&1"
        assert "not compared" not in lab.sh(line)
        for said in (lab.sh(line), lab.sh("forge job show compared")):
            assert "compared: command, " in said
            assert "not compared: the agents' own programs" in said


def test_reuse_with_a_volume_or_the_network_needs_the_users_word(host: Client) -> None:
    earlier = host.options(network=True).run("true").wait()
    with pytest.raises(ForgeError, match=r"assume.unchanged.*data on the network"):
        host.options(network=True).run("true", reuse=earlier)
    spec = {"argv": ["true"], "volumes": ["genomes:rw"]}
    with pytest.raises(ForgeError, match="changes to the volume `genomes`"):
        host.request(
            "POST", "/v1/jobs", {"kind": "command", "spec": spec, "after": [{"job": earlier.id, "reuse": True}]}
        )

    status = host.options(network=True, set={"assume_unchanged": True}).run("true", reuse=earlier).wait().status()
    assert status["progress"]["reused"] == 1
    assert "data on the network" in status["after"][0]["not_compared"]
    assert status["request"]["after"][0]["assume_unchanged"]
