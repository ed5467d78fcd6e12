"""Most agents fall silent while the hub is healthy, and then the hub dies while a cancelled task saves its state."""

import shlex
import time
from pathlib import Path

import faults
from cluster import wait_until
from faults import OUTAGE_SECONDS

SCRIPT = """save() {
    touch shared/$0.stopping
    until [ -e shared/down ]; do sleep 0.1; done
    echo saved | tee state
    exit 85
}
trap save TERM
echo started >> shared/$0.starts
until [ -e shared/repaired ]; do sleep 0.5; done
"""


def start_count(name):
    return Path(f"shared/{name}.starts").read_text().count("\n")


def start(cluster, name, options=""):
    command = shlex.join(["sh", "-c", SCRIPT, name])
    cluster.forge(f"run --detach --name {name} --memory 64MiB --volume shared:rw {options} -- {command}")
    wait_until(lambda: start_count(name), f"{name} to start")


def lose_most(cluster, report):
    cluster.start(1)
    start(cluster, "moved")
    start(cluster, "kept", "--region a1")
    cluster.add_agent("a3", f"--memory 8GiB --volume shared={cluster.folder}/shared:rw")
    with faults.frozen(cluster, "a1"), faults.frozen(cluster, "a2"):
        time.sleep(OUTAGE_SECONDS)
    with report.checking("the lost agents' work"):
        assert start_count("moved") == 2, "it has not moved to the remaining agent"

    start(cluster, "saved", "--checkpoint state")
    cluster.forge("cancel saved --yes")
    wait_until(Path("shared/saved.stopping").exists, "the task to get its signal")
    with faults.killed(cluster, "n1"):
        Path("shared/down").touch()
        time.sleep(OUTAGE_SECONDS)
    cluster.wait_until_healthy()
    with report.checking("the cancelled task"):
        wait_until(lambda: "saved" in cluster.forge("logs saved"), "its logs")
        cluster.forge("job result saved --checkpoints --save checkpoints")
        assert [path.read_text() for path in Path("checkpoints").rglob("state")] == ["saved\n"]

    Path("shared/repaired").touch()
    for name, expected in (("moved", 2), ("kept", 1)):
        with report.checking(f"the job `{name}`"):
            cluster.forge(f"job wait {name}")
            assert start_count(name) == expected, f"it started {start_count(name)} times"
