"""Counts what large data costs three nodes: bytes on each link, bytes written on each machine, and CPU time.

    FORGE=target/dist/forge [BASELINE=path/to/forge] python simulations/benches/large_data.py [CASE ...]

Needs `requirements.txt`, a temporary folder on a disk, and what lan.py needs. Prints NDJSON, and fails if a target is
missed. Counts run until every node has its copy, and an upload's "seconds" until it is acknowledged.

    upload   50 MB to one node and to three, on equal links of 100 Mbit/s
    cpu      1 GB to one node and to three, on unlimited links; the target is half the CPU time of BASELINE, if given
    commits  commit latency with and without an upload at 200 Mbit/s, when the nodes have 1 Gbit/s
    chain    three jobs that each pass 100 MB to the next, with four idle agents
    shared   100 MB for four workers on one agent
"""

import contextlib
import http.client
import json
import os
import ssl
import statistics
import sys
import time
from pathlib import Path

import numpy
from lan import LocalAreaCluster
from rig import FORGE, cpu_seconds, written_bytes

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "hub/python"))
import forge_hub
from cluster import WAIT_SECONDS_MAX, wait_until

MB = 1_000_000
VALUE_MB = 100
WORKERS = 4
CALL_OPTIONS = dict(packages=False, memory="1G", progress=False)
#: One copy may count this much, because of the log and the file system's own writes.
COPY_FACTOR_MAX = 1.2
COMMIT_PAUSE_SECONDS = 0.01

missed = []


def out(case, **figures):
    print(json.dumps({"bench": "large data", "case": case} | figures), flush=True)


def target(case, metric, value, floor, limit):
    out(case, metric=metric, value=round(value, 2), floor=floor, limit=limit, met=value <= limit)
    if value > limit:
        missed.append(f"{case}: {metric}")


@contextlib.contextmanager
def started(node_count=3, agents=(), binary=FORGE):
    nodes = [f"n{number}" for number in range(1, node_count + 1)]
    with LocalAreaCluster(binary, ["uploader", *nodes, *agents]) as cluster:
        cluster.start(node_count)
        for agent in agents:
            cluster.add_agent(agent, "--memory 8GiB --disk 16GiB", cpus=1)
        yield cluster


def counters(cluster):
    sent, received = cluster.link_bytes()
    pids = {name: process.pid for name, process in cluster.processes.items() if name != "uploader"}
    return {
        "sent_mb": {host: count / MB for host, count in sent.items()},
        "received_mb": {host: count / MB for host, count in received.items()},
        "written_mb": {host: written_bytes(pid) / MB for host, pid in pids.items()},
        "cpu_s": {host: cpu_seconds(pid) for host, pid in pids.items()},
    }


def is_replicated(cluster):
    """Returns whether all nodes have the same large blobs."""
    stored = []
    for node in cluster.nodes:
        stored.append({path.name for path in Path(node).glob("blobs/??/*") if path.stat().st_size > MB})
    return stored[0] and stored.count(stored[0]) == len(stored)


@contextlib.contextmanager
def counting(cluster):
    """Yields a dictionary that afterwards has the block's duration, and each counter's increase on each host."""
    figures = {}
    before = counters(cluster)
    began = time.monotonic()
    yield figures
    figures["seconds"] = round(time.monotonic() - began, 2)
    wait_until(lambda: is_replicated(cluster), "a copy on every node")
    for metric, after in counters(cluster).items():
        figures[metric] = {host: round(count - before[metric][host], 2) for host, count in after.items()}
    assert figures["written_mb"]["n1"] > 1, "no writes were counted; set TMPDIR to a folder on a disk"


def write_input(megabytes):
    with open("input", "wb") as file:
        file.writelines([os.urandom(MB)] * megabytes)
        file.flush()
        # The nodes share this disk, so their syncs would otherwise wait for the input.
        os.fsync(file.fileno())


def start_upload(cluster, node):
    cluster.spawn("uploader", [cluster.binary("uploader"), "blob", "put", "input", "--url", cluster.urls[node]])
    return cluster.processes["uploader"]


def count_upload(node_count, megabytes, mbit_per_s=None, binary=FORGE):
    with started(node_count, binary=binary) as cluster:
        if mbit_per_s:
            for host in cluster.hosts:
                cluster.limit(host, mbit_per_s)
        write_input(megabytes)
        with counting(cluster) as figures:
            assert start_upload(cluster, "n1").wait(WAIT_SECONDS_MAX) == 0, cluster.log("uploader")
    return dict(nodes=node_count, mb=megabytes) | figures


def upload():
    one = count_upload(1, 50, mbit_per_s=100)
    out("upload", **one)
    three = count_upload(3, 50, mbit_per_s=100)
    out("upload", **three)
    target("upload", "time of three nodes / one", three["seconds"] / one["seconds"], floor=1, limit=1.25)
    for metric in "sent_mb", "received_mb", "written_mb":
        target("upload", f"highest {metric}", max(three[metric].values()), floor=50, limit=50 * COPY_FACTOR_MAX)


def cpu():
    def seconds_per_gb(node_count, binary):
        figures = count_upload(node_count, 1000, binary=binary)
        total = round(sum(figures["cpu_s"].values()), 2)
        out("cpu", binary=binary, cpu_s_per_gb=total, **figures)
        return total

    one = seconds_per_gb(1, FORGE)
    three = seconds_per_gb(3, FORGE)
    if "BASELINE" in os.environ:
        baseline = seconds_per_gb(3, os.path.abspath(os.environ["BASELINE"]))
        target("cpu", "cpu_s_per_gb", three, floor=round(3 * one, 2), limit=baseline / 2)


def commits():
    with started() as cluster:
        for node in cluster.nodes:
            cluster.limit(node, 1000)
        cluster.limit("uploader", 200)
        write_input(150)
        leader = cluster.leader()
        context = ssl.create_default_context(cafile=cluster.ca)
        connection = http.client.HTTPSConnection(cluster.address(leader), cluster.port, timeout=30, context=context)
        cluster.callback(connection.close)
        headers = {"Authorization": f"Bearer {cluster.admin_key}", "Content-Type": "application/json"}
        job = cluster.forge("run --detach --allow-wait -o id -- true")

        def commit_ms():
            time.sleep(COMMIT_PAUSE_SECONDS)
            body = json.dumps({"name": f"name-{time.monotonic_ns()}"})
            began = time.perf_counter()
            connection.request("PATCH", f"/v1/jobs/{job}", body, headers)
            response = connection.getresponse()
            text = response.read()
            assert response.status == 200, text
            return (time.perf_counter() - began) * 1000

        idle = [commit_ms() for _ in range(200)]
        busy = []
        uploader = start_upload(cluster, leader)
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while uploader.poll() is None and time.monotonic() < deadline:
            busy.append(commit_ms())
        assert uploader.returncode == 0, cluster.log("uploader")
    for load, laps in ("idle", idle), ("upload", busy):
        percentiles = statistics.quantiles(laps, n=100)
        out("commits", load=load, n=len(laps), p50_ms=round(percentiles[49], 2), p99_ms=round(percentiles[98], 2))
    ratio = statistics.median(busy) / statistics.median(idle)
    target("commits", "median beside an upload / idle", ratio, floor=1, limit=2)


def noise():
    return numpy.random.default_rng(0).random(VALUE_MB * MB // 8)


def chain():
    agents = ["a1", "a2", "a3", "a4"]
    with started(agents=agents) as cluster, forge_hub.Client() as client:
        hub = client.options(**CALL_OPTIONS)
        with counting(cluster) as figures:
            first = hub.submit(noise)
            second = hub.submit(numpy.add, first, 1)
            third = hub.submit(numpy.add, second, 1)
            value = third.result(WAIT_SECONDS_MAX)
        assert numpy.array_equal(value, noise() + 1 + 1)
    out("chain", **figures)
    written = max(figures["written_mb"][node] for node in cluster.nodes)
    target("chain", "highest written_mb of a node", written, floor=3 * VALUE_MB, limit=3 * VALUE_MB * COPY_FACTOR_MAX)
    # An agent still receives the acknowledgements of its uploads.
    received = sum(figures["received_mb"][agent] for agent in agents)
    target("chain", "received_mb of all agents", received, floor=0, limit=VALUE_MB / 10)


def sum_together(array, number):
    """Returns the sum once all calls have started, which proves that each has a worker of its own."""
    Path("barrier", str(number)).touch()
    while len(os.listdir("barrier")) < WORKERS:
        time.sleep(0.02)
    return array.sum()


def shared():
    array = noise()
    with LocalAreaCluster(FORGE, ["n1", "n2", "n3", "a1"]) as cluster:
        cluster.start(3)
        barrier = cluster.folder / "barrier"
        barrier.mkdir()
        barrier.chmod(0o777)
        cluster.add_agent("a1", f"--memory 8GiB --disk 16GiB --volume barrier={barrier}:rw", WORKERS)
        with forge_hub.Client() as client, counting(cluster) as figures:
            hub = client.options(volumes="barrier:rw", batch_size=1, **CALL_OPTIONS)
            sums = hub.map_async(sum_together, [array] * WORKERS, range(WORKERS)).result(WAIT_SECONDS_MAX)
    assert numpy.allclose(sums, [array.sum()] * WORKERS, rtol=1e-12), sums
    out("shared", **figures)
    for metric in "received_mb", "written_mb":
        value = figures[metric]["a1"]
        target("shared", f"{metric} of the agent", value, floor=VALUE_MB, limit=VALUE_MB * COPY_FACTOR_MAX)


if __name__ == "__main__":
    cases = {case.__name__: case for case in (upload, cpu, commits, chain, shared)}
    names = sys.argv[1:] or list(cases)
    if not cases.keys() >= set(names):
        sys.exit(__doc__)
    for name in names:
        cases[name]()
    if missed:
        sys.exit(f"missed targets: {'; '.join(missed)}")
