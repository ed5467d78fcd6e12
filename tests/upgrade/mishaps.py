"""Upgrades that go wrong, and the remedies that the guide gives for them."""

import os
import subprocess
from pathlib import Path

from cluster import wait_until
from installation import NEW, OLD
from traffic import TASK_OPTIONS

BLOCKED = 7


def install_flawed(cluster, node, on_trial):
    """Install a program that behaves like the new release, but first runs a shell command when asked for a trial."""
    script = Path("flawed")
    script.write_text(
        f'#!/bin/sh\nif [ "$2" = trial ]; then {on_trial}; fi\nexec {NEW} "$@"\n'
    )
    script.chmod(0o755)
    script.replace(cluster.binary(node))


def install_until_checked(cluster, node):
    """Install a release that passes the check, and is then replaced with the old one."""
    install_flawed(cluster, node, f'ln -sf {OLD} "$0"')


def check_blocked(reason):
    done = subprocess.run(
        [OLD, "cluster", "upgrade", "--yes"],
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == BLOCKED and reason in done.stderr, done


def interrupt_upgrade(stuck_nodes):
    """Start an upgrade, and kill the command once these nodes are waiting at the barrier."""

    def are_waiting():
        return all(
            "is ready for cluster format" in Path(f"{node}.log").read_text()
            for node in stuck_nodes
        )

    with subprocess.Popen([OLD, "cluster", "upgrade", "--yes"]) as command:
        try:
            wait_until(are_waiting, "the barrier")
        finally:
            command.kill()


def straggler(cluster, report):
    """The checks fail in three ways. Then the leader cannot switch, and the others go on without it."""
    cluster.start(3)
    cluster.install("n2", NEW)
    cluster.install("n3", NEW)
    check_blocked(f"n1 has {cluster.release(OLD)}")
    install_flawed(cluster, "n1", "echo broken import >&2; exit 1")
    check_blocked("broken import")
    install_flawed(
        cluster, "n1", """echo '{"digest": "other", "adapters": []}'; exit"""
    )
    check_blocked("differently")

    cluster.forge("cluster set --leader n1")
    install_until_checked(cluster, "n1")
    interrupt_upgrade(["n1"])
    wait_until(
        lambda: (
            cluster.get("/v1/cluster", "n2")["members"][0]["state"] == "incompatible"
        ),
        "the mismatch",
    )
    report.note("n1 is left behind")
    cluster.forge(f"run {TASK_OPTIONS} -- true")
    cluster.install("n1", NEW)
    cluster.forge("cluster upgrade --yes")
    cluster.wait_until_healthy()


def cancelled(cluster, report):
    """No node can switch, so the old release takes the cluster back."""
    cluster.start(3)
    for node in cluster.nodes:
        install_until_checked(cluster, node)
    interrupt_upgrade(cluster.nodes)
    for node in cluster.nodes:
        cluster.stop(node)
    report.note("all nodes have stopped at the barrier")
    cluster.forge("hub recover --force-i-understand --data n1")
    cluster.resume("n1")
    os.environ["FORGE_URL"] = cluster.urls["n1"]
    cluster.forge(f"run {TASK_OPTIONS} -- true")
    cluster.forge("audit export all.forge")
    cluster.forge("audit verify all.forge")
