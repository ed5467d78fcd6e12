"""The outage matrix: each fault meets jobs in every phase, on one node and on three."""

import argparse
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from datetime import datetime
from functools import partial
from pathlib import Path

import agents
import faults
import lasting
import replication
import store
from faults import OUTAGE_SECONDS
from isolated import IsolatedCluster
from scenario import run
from workload import Workload, announce, release

#: How long three nodes lack only their leader, before the others fail too.
FAILOVER_SECONDS = 12
#: More changes of leader than a job may cause crashes.
LEADER_CHANGES = 5
LEADER_SECONDS = 4
#: How long tasks keep running after the repair, so that a hub which has given up on them would start them again.
SETTLE_SECONDS = 12
CLOCK_STEP_SECONDS = 3 * 86400
NEW_COMMAND_SECONDS_MAX = 15
EXIT_UNAVAILABLE = 8


def sleep_until(deadline):
    time.sleep(max(0, deadline - time.monotonic()))


class Cell:
    """One fault on one cluster."""

    def __init__(self, cluster, report):
        self.cluster = cluster
        self.report = report
        self.store = store.Store()

    def run(self, fault, node_count):
        cluster = self.cluster
        settings = store.SETTINGS if fault == "store-away" else ""
        cluster.start(node_count, settings, disk="768m" if fault == "full-disk" else None)
        cluster.forge("project set default --retention 2d")
        cluster.forge("run --name finished --memory 64MiB --stdout zeros --save finished -- head -c 4M /dev/zero")
        cluster.forge("run --name unwanted --detach --allow-wait --region nowhere -- true")
        workload = Workload(cluster, self.report)
        # Starting the clients is what takes CPU time, so concurrent cells take turns.
        with open(__file__) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            workload.start()
        FAULTS[fault](self)
        release()
        announce("down")
        with self.report.checking("the recovery"):
            cluster.wait_until_healthy()
        time.sleep(SETTLE_SECONDS)
        announce("repaired")
        workload.check()

    def take_down(self, fault, is_silent=False):
        """Apply a fault to the leader, and after the failover to the other nodes too."""
        cluster = self.cluster
        leader = cluster.leader()
        followers = [node for node in cluster.nodes if node != leader]
        with ExitStack() as outage:
            outage.enter_context(fault(cluster, leader))
            release()
            if followers:
                time.sleep(FAILOVER_SECONDS)
                with self.report.checking("the status"):
                    quorum = cluster.get("/v1/cluster", followers[0])["quorum"]
                    assert quorum["healthy"] < len(cluster.nodes), quorum
            for node in followers:
                outage.enter_context(fault(cluster, node))
            end = time.monotonic() + OUTAGE_SECONDS
            announce("down")
            sleep_until(end - NEW_COMMAND_SECONDS_MAX)
            with self.report.checking("a new command"):
                cluster.forge("jobs", seconds=NEW_COMMAND_SECONDS_MAX, code=EXIT_UNAVAILABLE)
            sleep_until(end)
        # A client may take a silent hub for a quiet one, and may report the failover as an outage of its own.
        self.check_lines(0 if is_silent else 1, 2 if followers else 1)

    def check_lines(self, count_min, count_max):
        for client in ("running", "map", "executor"):
            with self.report.checking(f"the message of `{client}`"):
                count = Path(f"{client}.log").read_text().lower().count("waiting for the hub: ")
                assert count_min <= count <= count_max, f"it reported the outage {count} times"

    def change_leaders(self):
        """Interrupt the same planning and reduction again and again. A single node is elected by restarting it."""
        for _ in range(LEADER_CHANGES):
            if len(self.cluster.nodes) > 1:
                faults.transfer_leadership(self.cluster)
                release(keep={"planning", "reducing"})
            else:
                with faults.stopped(self.cluster, "n1"):
                    release(keep={"planning", "reducing"})
            announce("down")
            self.cluster.leader()
            time.sleep(LEADER_SECONDS)

    def fill_disks(self):
        with ExitStack() as outage:
            for node in self.cluster.nodes:
                outage.enter_context(faults.disk_full(node))
            self.endure(cause="disk")
            for line in ("jobs", "job show finished", "logs finished"):
                with self.report.checking("reads on a full disk"):
                    self.cluster.forge(line, seconds=20)
            with faults.stopped(self.cluster, "n1"):
                outage.enter_context(faults.disk_full("n1", "second-filler"))
            for line in (
                "blob list --by-job",
                "cancel unwanted",
                "job delete finished",
                "project set default --retention 1d",
            ):
                with self.report.checking("the way out"):
                    self.cluster.forge(f"{line} --yes", seconds=20)

    def remove_store(self):
        self.store.is_away = True
        # The nodes' caches drop what the store has, as they do when they are full.
        stored = {key.rpartition("/")[2] for key in list(self.store.objects)}
        cached = [path for path in Path().glob("n?/blobs/??/*") if path.name in stored]
        assert cached, "found no cached blob"
        for path in cached:
            path.unlink(missing_ok=True)
        self.endure(cause="store")
        self.store.is_away = False

    def endure(self, cause):
        """Wait through the trouble of a hub that still answers, and check that it names the cause."""
        release()
        announce("down")
        time.sleep(OUTAGE_SECONDS)
        with self.report.checking("the cluster's status"):
            status = self.cluster.get("/v1/cluster")
            warnings = status.get("warnings", [])
            assert cause in " ".join(warnings), f"no warning mentions the {cause}: {warnings}"
            states = [member["state"] for member in status["members"]]
            assert "degraded" in states, states
        with self.report.checking("a job's status"):
            reason = json.loads(self.cluster.forge("job show delivering -o json")).get("waiting_reason")
            assert reason and cause in reason["text"], f"its reason does not mention the {cause}: {reason}"

    def step_clocks(self, seconds):
        faults.step_clocks(seconds)
        release()
        time.sleep(SETTLE_SECONDS)
        with self.report.checking("the date of a new job"):
            job = json.loads(self.cluster.forge("submit null shards=1 --detach -o json"))
            created = datetime.fromisoformat(job["created_at"].replace("Z", "+00:00"))
            assert abs(created.timestamp() - seconds - time.time()) < 60, f"{created} ignores the step"
        with self.report.checking("retention"):
            self.cluster.forge("job show finished")


FAULTS = {
    "none": lambda cell: None,
    "restart": lambda cell: cell.take_down(faults.stopped),
    "kill": lambda cell: cell.take_down(faults.killed),
    "freeze": lambda cell: cell.take_down(faults.frozen, is_silent=True),
    "cut": lambda cell: cell.take_down(faults.cut_off, is_silent=True),
    "leaders": Cell.change_leaders,
    "full-disk": Cell.fill_disks,
    "store-away": Cell.remove_store,
    "clock-forward": partial(Cell.step_clocks, seconds=CLOCK_STEP_SECONDS),
    "clock-back": partial(Cell.step_clocks, seconds=-CLOCK_STEP_SECONDS),
}
#: The cells that have a workload of their own. The slowest comes first.
SCENARIOS = {
    "slow-disks:3": lasting.slow_all_disks,
    "hung-disk:3": lasting.hang_leaders_disk,
    "cut-link:3": lasting.cut_links,
    "balancer:3": lasting.cut_link_behind_balancer,
    "replication:3": replication.strike_each_node,
    "agents:1": agents.lose_most,
}
CELLS = [*SCENARIOS, *(f"{fault}:{node_count}" for fault in FAULTS for node_count in (1, 3))]


def run_cells(cells, job_count):
    """Run each cell in namespaces of its own, and return those that failed."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("FAIL stopped"))
    processes = {}
    try:
        for cell in cells:
            while sum(process.poll() is None for process in processes.values()) >= job_count:
                time.sleep(0.5)
            command = [*os.environ["ISOLATE"].split(), sys.executable, __file__, cell]
            processes[cell] = subprocess.Popen(command, start_new_session=True)
        return [cell for cell, process in processes.items() if process.wait() != 0]
    finally:
        for process in processes.values():
            process.terminate()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    kinds = [*FAULTS, *(cell.partition(":")[0] for cell in SCENARIOS)]
    parser.add_argument("names", nargs="*", metavar="FAULT[:NODES]", help=f"{', '.join(kinds)} (default: all)")
    parser.add_argument("--jobs", type=int, default=3, help="how many cells run at once (default: 3)")
    arguments = parser.parse_args()
    names = set(arguments.names or kinds)
    if unknown := names.difference(kinds, CELLS):
        parser.error(f"unknown cells: {', '.join(unknown)}")
    cells = [cell for cell in CELLS if cell in names or cell.partition(":")[0] in names]
    if len(cells) == 1 and cells[0] in SCENARIOS:
        run(cells[0], SCENARIOS[cells[0]], IsolatedCluster)
    elif len(cells) == 1:
        fault, node_count = cells[0].split(":")
        run(cells[0], lambda cluster, report: Cell(cluster, report).run(fault, int(node_count)), IsolatedCluster)
    elif failed := run_cells(cells, arguments.jobs):
        sys.exit(f"FAIL {' '.join(failed)}")
    else:
        print(f"OK {len(cells)} cells")


if __name__ == "__main__":
    main()
