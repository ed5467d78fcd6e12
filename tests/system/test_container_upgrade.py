"""An upgrade of nodes whose program cannot be replaced while it runs. This build plays both releases."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from typing import Any

import pytest
from cluster import FORGE, Cluster, wait_until

import forge_hub

KINDS = ("null", "command", "python")


@pytest.fixture
def operator(cluster: Cluster) -> Iterator[forge_hub.Client]:
    with forge_hub.Client(cluster.urls[cluster.leader()], cluster.admin_key, cluster.ca) as client:
        yield client


def next_format(cluster: Cluster) -> int:
    return cluster.members()["n1"]["cluster_format"] + 1


def request_upgrade(cluster: Cluster, operator: forge_hub.Client, kinds: tuple[str, ...]) -> Any:
    """Send what `forge cluster upgrade --prepare` of the next release would, if that had only these kinds."""
    adapters = [f"{kind}/{version}" for kind in kinds for version in range(10)]
    target = {"release": "9.0.0", "cluster_format": next_format(cluster), "adapters": adapters}
    return operator.request("POST", "/v1/cluster/upgrade", {"target": target})


def test_nodes_are_prepared_and_replaced_while_a_task_runs(cluster: Cluster, operator: forge_hub.Client) -> None:
    assert "one at a time" in cluster.run([FORGE, "cluster", "upgrade", "--prepare"]).stderr
    job = cluster.json("run --detach -- tail -f /dev/null")["id"]
    wait_until(lambda: cluster.json(f"job show {job}")["progress"]["running"])
    blocked = request_upgrade(cluster, operator, ("null", "python"))
    assert blocked["obstacles"] == [f"release 9.0.0 cannot continue job {job}; let it finish, or cancel it"]

    settings = f"\n[testing]\nsegment_events = 1000\ncluster_format = {next_format(cluster)}\n"
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes if node != leader)
    assert request_upgrade(cluster, operator, KINDS)["state"] == "switching"
    cluster.processes[follower].send_signal(signal.SIGSTOP)
    cluster.spawn("prepare", [FORGE, "cluster", "upgrade", "--prepare"], {"FORGE_URL": cluster.urls[leader]})
    wait_until(lambda: f"Waiting: {follower} has not" in cluster.log("prepare"), "the command to name the frozen node")
    cluster.processes[follower].send_signal(signal.SIGCONT)
    assert cluster.processes["prepare"].wait(60) == 0, cluster.log("prepare")
    assert "Every node is ready" in cluster.log("prepare")

    # A container may be killed, so nothing can be left to a clean shutdown.
    for node in cluster.nodes:
        cluster.kill(node)
        with open(cluster.folder / node / "node.toml", "a") as file:
            file.write(settings)
    for node in cluster.nodes:
        cluster.respawn(node)
    cluster.wait_until_healthy()
    assert cluster.forge("run -- echo upgraded") == "upgraded"
    assert len(cluster.get(f"/v1/events?subject={job}&type=shard.requeued")["data"]) == 0
    assert cluster.json(f"job show {job}")["progress"]["running"] == 1


def test_member_that_has_never_started_blocks_the_preparation(cluster: Cluster, operator: forge_hub.Client) -> None:
    token = cluster.forge("invite --node -o id")
    cluster.forge(f"hub init --data {cluster.folder}/n4 --listen 127.0.0.1:0 --join {token}")
    report = request_upgrade(cluster, operator, KINDS)
    assert report["state"] == "blocked"
    assert report["obstacles"][0].startswith("n4: no response")
