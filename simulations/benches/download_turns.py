"""Ten agents fetch one input from a hub with a thin uplink. Requires root, iproute2 and nsenter. Prints NDJSON.

    FORGE=target/release/forge python simulations/benches/download_turns.py

Reports when the first and the last task started, as multiples of the wire time of one copy and of ten. The targets are 3
and 1.2. In the second case, the first agent's own link is slower still, and the last of the other nine counts.
"""

import json
import os
import sys
import time
from pathlib import Path

from lan import LocalAreaCluster
from rig import FORGE

MBIT_PER_S = 40
INPUT_BYTES = 40_000_000
AGENTS = [f"a{number}" for number in range(10)]
COPY_SECONDS = 8 * INPUT_BYTES / (MBIT_PER_S * 1e6)


def measure(cluster, case, copies):
    """Runs a task on every agent with a new input, until `copies` of them have started. Returns whether the targets are met."""
    Path("input").write_bytes(os.urandom(INPUT_BYTES))
    cluster.limit("n1", 10_000)
    cluster.forge("blob put input")
    cluster.limit("n1", MBIT_PER_S)
    job = cluster.forge(f"run --input input --each n=1..{len(AGENTS)} --detach -o id -- sh -c 'date +%s.%N; sleep 600' {{n}}")
    submitted = time.time()
    starts = {}
    shown = None
    while len(starts) < copies:
        assert time.time() - submitted < 3 * copies * COPY_SECONDS, f"only {len(starts)} tasks have started"
        time.sleep(1)
        shown = shown if time.time() - submitted > 6 else cluster.json(f"job show {job}")["progress"].get("fetching")
        for task in cluster.get(f"/v1/jobs/{job}/tasks?state=running")["data"]:
            if task.get("phase") == "running" and task["task"] not in starts:
                starts[task["task"]] = float(cluster.forge(f"logs {job}.{task['task']}")) - submitted
    cluster.forge(f"cancel {job}")
    first = min(starts.values()) / COPY_SECONDS
    last = max(starts.values()) / (copies * COPY_SECONDS)
    figures = {"case": case, "first": round(first, 2), "last": round(last, 2), "met": first <= 3 and last <= 1.2}
    figures |= {"starts_s": sorted(round(start, 1) for start in starts.values()), "fetching": shown}
    print(json.dumps({"bench": "download turns"} | figures), flush=True)
    return figures["met"]


with LocalAreaCluster(FORGE, ["n1", *AGENTS]) as cluster:
    cluster.start()
    for agent in AGENTS:
        cluster.add_agent(agent, cpus=1)
    is_thin_met = measure(cluster, "thin uplink", len(AGENTS))
    cluster.limit(AGENTS[0], 1)
    is_slow_met = measure(cluster, "one slow receiver", len(AGENTS) - 1)
if not (is_thin_met and is_slow_met):
    sys.exit("a target was missed")
