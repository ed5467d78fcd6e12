"""Measures how the hub's cost for a small job grows with what else the cluster holds. It should not grow at all.

    FORGE=target/dist/forge python simulations/benches/backlog.py [queued] [shapes] [running] [files]

The probe is a series of one-task jobs. For each background, at growing sizes, this prints the hub's CPU time per probe
job and its ratio to the empty cluster, as NDJSON. It fails if waiting jobs raise that ratio above 1.5. SCALE=0.05
shrinks the run for a smoke test, whose ratios are too noisy to be checked.
"""

import contextlib
import json
import math
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import rig

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "hub/python"))
import forge_hub

SCALE = float(os.environ.get("SCALE", 1))
PROBE_JOBS = math.ceil(200 * SCALE)
SETTLE_S = 3
IDLE_S = 12 * SCALE
TIMEOUT_S = 1800
RATIO_MAX = 1.5
MIB = 1 << 20
SLEEP = ["sleep", "3000"]


class Cluster:
    """A node whose agents are divided into regions, so that the background never delays the probe."""

    def __init__(self, stack):
        self.cluster = stack.enter_context(rig.node())
        self.node = self.cluster.processes["dev"].pid
        self.hub = forge_hub.Client()
        self.agents = []
        self.add_agent("probe", cpus=2)

    def add_agent(self, region, cpus):
        options = f"--region {region} --memory 2TiB"
        self.agents.append(rig.add_agent(self.cluster, f"agent{len(self.agents)}", "--anchor", cpus, options))

    def submit(self, region, argv, memory=64 * MIB, **spec):
        requirements = {"regions": [region], "memory_bytes": memory}
        body = {"kind": "command", "spec": {"argv": argv, **spec}, "requirements": requirements}
        return self.hub.request("POST", "/v1/jobs", body)["id"]

    def wait(self, job, is_done=lambda shown: shown["state"] == "succeeded"):
        deadline = time.monotonic() + TIMEOUT_S
        while not is_done(shown := self.hub.request("GET", f"/v1/jobs/{job}", wait="2s")):
            assert shown["state"] not in ("failed", "cancelled") and time.monotonic() < deadline, shown

    def hub_cpu_s(self):
        return rig.cpu_seconds(self.node)

    def agents_cpu_s(self):
        return sum(map(rig.cpu_seconds, self.agents))

    def measure(self):
        """Returns the CPU use while nothing is submitted, and what a probe job costs the hub on top of that."""
        time.sleep(SETTLE_S)
        hub_before = self.hub_cpu_s()
        agents_before = self.agents_cpu_s()
        time.sleep(IDLE_S)
        hub_idle = (self.hub_cpu_s() - hub_before) / IDLE_S
        agents_idle = (self.agents_cpu_s() - agents_before) / IDLE_S

        hub_before = self.hub_cpu_s()
        started = time.monotonic()
        for _ in range(PROBE_JOBS):
            self.wait(self.submit("probe", ["true"]))
        probe_s = self.hub_cpu_s() - hub_before - hub_idle * (time.monotonic() - started)
        return {
            "cpu_ms_per_job": 1000 * probe_s / PROBE_JOBS,
            "hub_idle_cpus": hub_idle,
            "agents_idle_cpus": agents_idle,
            "hub_mib": rig.resident_bytes(self.node) // MIB,
        }


def each(numbers):
    return [{"name": "n", "from": numbers[0], "to": numbers[-1]}]


def queued(cluster, numbers, memory=lambda number: 64 * MIB):
    """Adds jobs that wait for a busy agent, as after a loop of submissions."""
    if numbers[0] == 0:
        cluster.add_agent("busy", cpus=1)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: cluster.submit("busy", SLEEP, memory(number)), numbers))


def shapes(cluster, numbers):
    """Adds waiting jobs that each ask for a different amount of memory, as Snakemake's do."""
    queued(cluster, numbers, lambda number: (64 + number) * MIB)


def running(cluster, numbers):
    """Adds long tasks that are running."""
    cluster.add_agent("busy", cpus=len(numbers))
    job = cluster.submit("busy", SLEEP, each=each(numbers))
    cluster.wait(job, lambda shown: shown["progress"]["running"] == len(numbers))
    # Starting the tasks must not count as idle load.
    time.sleep(IDLE_S)


def files(cluster, numbers):
    """Adds finished tasks that have each left a file."""
    cluster.wait(cluster.submit("probe", ["sh", "-c", "echo {n} > out"], each=each(numbers), outputs=["out"]))


def report(background, **figures):
    rounded = {name: round(value, 3) for name, value in figures.items()}
    print(json.dumps({"bench": "backlog", "background": background.__name__, **rounded}), flush=True)


def run(background, sizes):
    """Prints a row for the empty cluster and one for each size, and returns the highest ratio."""
    ratios = []
    with contextlib.ExitStack() as stack:
        cluster = Cluster(stack)
        empty = cluster.measure()
        report(background, size=0, ratio=1.0, **empty)
        for previous, size in zip([0, *sizes], sizes):
            before = cluster.hub_cpu_s()
            background(cluster, range(previous, size))
            add_ms = 1000 * (cluster.hub_cpu_s() - before) / (size - previous)
            figures = cluster.measure()
            ratios.append(figures["cpu_ms_per_job"] / empty["cpu_ms_per_job"])
            report(background, size=size, ratio=ratios[-1], **figures, cpu_ms_to_add_one=add_ms)
        # A stopping agent would wait for the sleeping tasks.
        for pid in cluster.agents:
            os.kill(pid, signal.SIGKILL)
    return max(ratios)


def main():
    backgrounds = {queued: [1000, 8000], shapes: [1000, 4000], running: [20, 60], files: [2000, 20000]}
    too_costly = []
    for background, sizes in backgrounds.items():
        if background.__name__ in (sys.argv[1:] or [background.__name__]):
            ratio = run(background, sorted({math.ceil(size * SCALE) for size in sizes}))
            if background in (queued, shapes) and SCALE >= 1 and ratio > RATIO_MAX:
                too_costly.append(background.__name__)
    if too_costly:
        sys.exit(f"the ratio to the empty cluster exceeds {RATIO_MAX} for: {', '.join(too_costly)}")


main()
