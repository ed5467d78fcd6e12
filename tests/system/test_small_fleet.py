"""A team's hub with a faulty machine, and too few others to prove it wrong."""

from __future__ import annotations

from pathlib import Path

from cluster import Cluster, wait_until

ESTIMATE = "submit monte_carlo model=pi samples=2e5 seed=1 --shard-cells 10000 --detach -o id"


def start(lab: Cluster, healthy_count: int) -> str:
    """Start the healthy machines, compute the right digest, and then add the faulty machine."""
    lab.start_team()
    lab.make_current()
    for number in range(healthy_count):
        lab.add_agent(f"healthy{number}", f"--hostname healthy{number}", cpus=1)
    right = digest(lab)
    lab.forge(f"agent enrol {lab.agent_token()} --data faulty")
    lab.serve("faulty", "agent run --data faulty --hostname faulty --cpus 1 --lie")
    return right


def digest(lab: Cluster) -> str:
    job = lab.forge(ESTIMATE)
    lab.forge(f"job wait {job}")
    return lab.get(f"/v1/jobs/{job}")["result"]["digest"]


def quarantined(lab: Cluster) -> set[str]:
    return {agent["host"] for agent in lab.get("/v1/agents")["data"] if agent["trust_level"] == "quarantined"}


def test_two_healthy_machines_outvote_the_faulty_one(tmp_path: Path) -> None:
    with Cluster(tmp_path) as lab:
        right = start(lab, healthy_count=2)
        wait_until(lambda: digest(lab) and quarantined(lab), "a dispute")
        assert [digest(lab) for _ in range(3)] == [right] * 3
        assert quarantined(lab) == {"faulty"}


def test_job_fails_if_nobody_can_break_the_tie_until_a_third_machine_joins(tmp_path: Path) -> None:
    with Cluster(tmp_path) as lab:
        right = start(lab, healthy_count=1)
        job = lab.forge(ESTIMATE)
        lab.forge(f"job wait {job}", code=3)
        assert lab.get(f"/v1/jobs/{job}")["error"]["code"] == "unconfirmed"
        assert quarantined(lab) == {"faulty", "healthy0"}

        lab.add_agent("third", "--hostname third", cpus=1)
        wait_until(lambda: digest(lab) == right and quarantined(lab) == {"faulty"}, "the healthy machine to be cleared")
