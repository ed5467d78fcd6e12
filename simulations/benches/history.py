"""Measures how the cost of reads, and of an idle minute, grows with the number of retired jobs. It should not grow.

    FORGE=target/dist/forge python simulations/benches/history.py [OPERATION_ID | idle]...

One node has 1,000 retired jobs and another 20,000. Requests alternate between them, and this prints each node's median
CPU time and their ratio, as NDJSON. "first_cpu_ms" is that of the first request, which may have to fill a cache. It
fails if a ratio exceeds 1.5 without a listed reason, or if it overlooks a GET operation of openapi.json. SCALE=0.05
shrinks the run for a smoke test, whose ratios are not checked.
"""

import base64
import http.client
import json
import math
import os
import pickle
import re
import ssl
import statistics
import struct
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import rig
from cluster import ROOT, WAIT_SECONDS_MAX, Cluster, wait_until
from history_reads import EXCEPTIONS, NOT_MEASURED, READS

SCALE = float(os.environ.get("SCALE", 1))
JOB_COUNTS = [math.ceil(count * SCALE) for count in (1000, 20_000)]
IDLE_S = 60 * SCALE
SETTLE_S = 15 * SCALE
RATIO_MAX = 1.5
SEGMENT_EVENTS = 65_536
SUBMITTERS = 32
# A read is repeated for this long, and at least `SAMPLES_MIN` times.
SAMPLING_S = 0.3 * SCALE
SAMPLES_MIN = 5
SETTINGS = "[limits]\nrequests_per_key = 1000000\nrequests_per_project = 1000000\n"


class Node:
    """A node and its agent. The node scrubs when it starts, while it is empty, and then not for a day."""

    def __init__(self, cluster):
        cluster.start(settings=SETTINGS)
        cluster.add_agent(cpus=4)
        cluster.forge("cluster set --retire-after 0s")
        self.cluster = cluster
        self.key = cluster.admin_key
        self.thread = threading.local()
        #: The values of the placeholders in `READS`.
        self.names = {}

    def connect(self):
        """Gives this thread a new connection."""
        address = urlsplit(self.cluster.urls["n1"]).netloc
        context = ssl.create_default_context(cafile=self.cluster.ca)
        self.thread.connection = http.client.HTTPSConnection(address, context=context, timeout=WAIT_SECONDS_MAX)
        self.thread.connection.connect()

    def send(self, method, path, body=None, headers=None):
        self.thread.connection.request(method, path, body, {"Authorization": f"Bearer {self.key}"} | (headers or {}))
        response = self.thread.connection.getresponse()
        content = response.read()
        assert response.status < 300, (path, response.status, content)
        return content

    def get(self, path):
        return json.loads(self.send("GET", path))

    def post(self, path, body, key=None):
        headers = {"Content-Type": "application/json", "Idempotency-Key": str(uuid.uuid4())}
        if key:
            headers["Authorization"] = f"Bearer {key}"
        return json.loads(self.send("POST", path, json.dumps(body), headers))

    def upload(self, content):
        return json.loads(self.send("POST", "/v1/blobs", content, {"Forge-Implicit": "1"}))["digest"]

    def run(self, body, state="succeeded", key=None):
        """Submits a job, and returns it once it has ended in `state`."""
        job = self.post("/v1/jobs", body, key)
        job = self.get(f"/v1/jobs/{job['id']}?wait=60s")
        assert job["state"] == state, job
        return job

    def metric(self, name):
        """Returns the sum of a metric over its labels."""
        values = re.findall(rf"^{name}(?:{{.*}})? (\S+)$", self.send("GET", "/metrics").decode(), re.MULTILINE)
        assert values, f"unknown metric {name}"
        return sum(map(float, values))

    def cpu_ms(self):
        return rig.own_cpu_ns(self.cluster.processes["n1"].pid) / 1e6

    def cost_ms(self, read):
        before = self.cpu_ms()
        self.send("GET", read.format_map(self.names))
        return self.cpu_ms() - before


def command(script, **spec):
    return {"kind": "command", "spec": {"argv": ["sh", "-c", script], "outputs": ["out"], **spec}}


def call(node, argument):
    """Returns a job of one Python call, whose argument is stored as a blob."""
    item = pickle.dumps(argument)
    items = node.upload(struct.pack("<3Q", 1, 0, len(item)) + item)
    function = {"base64": base64.b64encode(pickle.dumps(repr)).decode()}
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    return {"kind": "python", "spec": {"python": python, "name": "repr", "function": function, "items": items}}


def add_ordinary_job(node, number):
    """Runs a command that leaves a file, or a call. One job in ten fails, and one in five is in a group of 20."""
    fields = {"name": f"job-{number}", "labels": {"team": f"team-{number % 4}"}}
    if number % 100 < 20:
        fields["group"] = f"sweep-{number // 100}"
    if number % 10 == 0:
        node.run(command(f"echo {number} | tee out; exit 1") | fields, "failed")
    elif number % 10 == 5:
        node.run(command(f"echo {number} | tee out") | fields)
    else:
        node.run(call(node, number) | fields)


def add_probes(node, age):
    """Runs the jobs that the reads ask for. They have `age` as their name, label, group or owner."""
    blob = node.upload(age.encode())
    manifest = node.upload(json.dumps([{"path": "in", "digest": blob, "bytes": len(age)}]).encode())
    fields = {"name": age, "labels": {"age": age}, "group": age}
    job = node.run(command(f"echo {age}; cp in out", inputs=manifest) | fields)
    colleague = node.post("/v1/keys", {"label": age, "project": "default"})
    node.run(command("touch out"), key=colleague["key"])
    option = dict(option="call", spot=100, strike=100, rate=0.05, volatility=0.25, maturity=1)
    simulation = {"kind": "monte_carlo", "spec": {"model": "european", "params": option, "samples": 10_000, "seed": 1}}
    node.names[age] = {
        "job": job["id"],
        "index": job["id"].removeprefix("j"),
        "time": job["created_at"],
        "group": job["group"]["id"],
        "blob": blob,
        "call": node.run(call(node, age))["id"],
        "simulation": node.run(simulation)["id"],
    }


def add_history(node, job_count):
    node.connect()
    add_probes(node, "old")
    with ThreadPoolExecutor(SUBMITTERS, initializer=node.connect) as pool:
        list(pool.map(lambda number: add_ordinary_job(node, number), range(job_count)))
    node.connect()
    add_probes(node, "recent")
    for resource in ("agent", "key", "project", "provider", "user"):
        node.names[resource] = node.get(f"/v1/{resource}s")["data"][0]["id"]
    wait_until(lambda: node.metric("forge_jobs_retired") == node.metric("forge_jobs"), "all jobs to retire")
    segment_count = node.get("/v1/jobs")["as_of_index"] // SEGMENT_EVENTS
    wait_until(lambda: node.metric("forge_kv_segments") >= segment_count, "the log to be indexed")


def reads_by_operation():
    """Returns the reads of each GET operation that is measured, and fails if an operation is overlooked."""
    paths = json.loads((ROOT / "hub/interfaces/openapi.json").read_text())["paths"]
    operations = {path: item["get"]["operationId"] for path, item in paths.items() if "get" in item}
    found = {}
    for read in [*READS, *EXCEPTIONS]:
        matches = [path for path in operations if re.fullmatch(re.sub(r"{\w+}", "[^/]+", path), read.split("?")[0])]
        assert matches, f"openapi.json has no operation for {read}"
        # As in the router, /v1/jobs/summary takes precedence over /v1/jobs/{id}.
        path = min(matches, key=lambda path: path.count("{"))
        found.setdefault(operations[path], []).append(read)
    overlooked = (set(operations.values()) - set(found)) ^ set(NOT_MEASURED)
    assert not overlooked, f"history_reads.py must either measure or exempt each operation: {sorted(overlooked)}"
    return found


def measure_idle(nodes):
    time.sleep(SETTLE_S)
    before = [node.cpu_ms() for node in nodes]
    time.sleep(IDLE_S)
    return {"cpu_ms": [node.cpu_ms() - start for node, start in zip(nodes, before)]}


def measure_read(nodes, read):
    first = [node.cost_ms(read) for node in nodes]
    samples = []
    deadline = time.monotonic() + SAMPLING_S
    while len(samples) < SAMPLES_MIN or time.monotonic() < deadline:
        samples.append([node.cost_ms(read) for node in nodes])
    return {"cpu_ms": [statistics.median(costs) for costs in zip(*samples)], "first_cpu_ms": first}


def report(case, figures, exception=None):
    """Prints a row, and returns whether it is acceptable."""
    small, large = figures["cpu_ms"]
    row = {"bench": "history", "case": case, "ratio": round(large / small, 2)}
    for name, costs in figures.items():
        row[name] = [round(cost, 3) for cost in costs]
    if exception:
        row["exception"] = exception
    print(json.dumps(row), flush=True)
    return large <= RATIO_MAX * small or exception is not None


def main():
    reads = reads_by_operation()
    selected = sys.argv[1:] or ["idle", *reads]
    assert set(selected) <= {"idle", *reads}, f"expected `idle` or some of {sorted(reads)}"
    too_costly = []
    with Cluster() as small, Cluster() as large:
        nodes = [Node(small), Node(large)]
        for node, job_count in zip(nodes, JOB_COUNTS):
            add_history(node, job_count)
        if "idle" in selected and not report("idle", measure_idle(nodes)):
            too_costly.append("idle")
        for node in nodes:
            node.connect()
        for operation in selected:
            for read in reads.get(operation, []):
                for case in sorted({read.replace("AGE", age) for age in ("old", "recent")}):
                    if not report(case, measure_read(nodes, case), EXCEPTIONS.get(read)):
                        too_costly.append(case)
    if too_costly and SCALE >= 1:
        sys.exit(f"the ratio exceeds {RATIO_MAX} for: {', '.join(too_costly)}")


main()
