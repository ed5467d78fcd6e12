"""Times every REST operation, and common commands and Python calls, on a small hub and on a large one.

    FORGE=target/release/forge python simulations/benches/scaling.py [--history] [PART ...]

The large hub has ten times the jobs, tasks, agents, accounts and history. There, a page or a single item may cost twice
as much, and a whole listing 12 times. With --history, the hubs have 1,000 and 20,000 retired jobs and little else. Only
reads and an idle minute are then timed, and may cost 1.5 times as much.

Requests alternate between the hubs. This prints each case's median CPU times and their ratio as NDJSON, with the worst
first. "first_cpu_ms" is that of the first run, which may have to fill a cache. It fails if a ratio exceeds its limit,
or if it overlooks an operation of openapi.json. `forge-benches` runs the agents, and must be beside `forge` or at
$BENCHES. SCALE=0.05 shrinks the run for a smoke test, whose ratios are not checked.
"""

import argparse
import json
import math
import os
import re
import statistics
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import astuple, replace
from typing import Any

import rig  # noqa: F401  It makes `cluster` importable.
from cluster import ROOT, Cluster
from scale import clients, contents, reads, writes
from scale.contents import Size
from scale.node import Node

SCALE = float(os.environ.get("SCALE", "1"))
#: Every listing of the small hub fills at least one page.
SMALL = Size(retired_jobs=1000, waiting_jobs=1000, tasks=1000, agents=110, accounts=110)
#: The lower bound on each of those counts in a smoke test, whose writes still need agents to remove.
COUNT_MIN = 20
RATIO_MAX = 2
HISTORY_RATIO_MAX = 1.5
#: The limit for a whole listing, as a multiple of the ratio of the hubs' sizes.
WHOLE_RATIO_MAX = 1.2
IDLE_S = 60 * SCALE
SETTLE_S = 15 * SCALE
#: A read is repeated for this long, and everything at least `ROUNDS_MIN` times.
SAMPLING_S = 0.3 * SCALE
ROUNDS_MIN = 5
PARTS = ["idle", "reads", "clients", "writes"]

NOT_MEASURED = {
    "claimAgent": "needs an agent that was enrolled with a user's own invitation",
    "clearAgent": "needs an agent that has been outvoted",
    "pruneLog": "would delete the history that is being compared",
    "removeNode": "needs several nodes",
    "settleReview": "needs an agent that has been caught overcharging",
    "transferLeader": "needs several nodes",
}


def in_turns(nodes: list[Node], work: Callable[[Node], object], seconds: float = 0) -> None:
    for node in nodes:
        node.connect()
    deadline = time.monotonic() + seconds
    rounds = 0
    while rounds < ROUNDS_MIN or time.monotonic() < deadline:
        for node in nodes:
            work(node)
        rounds += 1


def both_ages(paths: Iterable[str]) -> list[str]:
    return sorted({f"GET {path.replace('AGE', age)}" for path in paths for age in ("old", "recent")})


def measure(nodes: list[Node], part: str) -> None:
    if part == "idle":
        time.sleep(SETTLE_S)
        with nodes[0].timing("idle"), nodes[1].timing("idle"):
            time.sleep(IDLE_S)
    elif part == "reads":
        for request in both_ages([*reads.READS, *reads.WHOLE_READS, *reads.HISTORY_EXCEPTIONS]):
            in_turns(nodes, lambda node: node.timed(request), SAMPLING_S)  # noqa: B023  It is called at once.
    else:
        for work in writes.WRITES if part == "writes" else [clients.commands, clients.python]:
            in_turns(nodes, work)


def overlooked_operations(cases: Iterable[str]) -> set[str]:
    """Returns the operations of the REST API that are both or neither measured and exempt."""
    paths = json.loads((ROOT / "hub/interfaces/openapi.json").read_text())["paths"]
    operations = {(method, path): item[method]["operationId"] for path, item in paths.items() for method in item}
    for case in filter(re.compile("[A-Z]+ /").match, cases):
        method, target = case.split("?")[0].split()
        matches = [path for path in paths if re.fullmatch(re.sub(r"{\w+}", "[^/]+", path), target)]
        # As in the router, /v1/jobs/summary takes precedence over /v1/jobs/{id}.
        operations.pop((method.lower(), min(matches, key=lambda path: path.count("{"))), None)
    return set(operations.values()) ^ set(NOT_MEASURED)


def row(nodes: list[Node], case: str, ratio_max: float, exceptions: dict[str, str]) -> dict[str, Any]:
    small, large = (statistics.median(node.costs[case]) for node in nodes)
    figures = {
        "bench": "scaling",
        "case": case,
        "ratio": round(large / small, 2),
        "ratio_max": ratio_max,
        "cpu_ms": [round(small, 3), round(large, 3)],
        "first_cpu_ms": [round(node.costs[case][0], 3) for node in nodes],
    }
    reasons = [reason for path, reason in exceptions.items() if case in both_ages([path])]
    return figures | {"exception": reasons[0]} if reasons else figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--history", action="store_true", help="vary only the number of retired jobs")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"some of {', '.join(PARTS)}")
    options = parser.parse_args()
    parts = ["idle", "reads"] if options.history else PARTS
    if not set(options.parts) <= set(parts):
        parser.error(f"the parts are {', '.join(parts)}")

    small = Size(*(max(math.ceil(count * SCALE), COUNT_MIN) for count in astuple(SMALL)))
    if options.history:
        factor, ratio_max = 20, HISTORY_RATIO_MAX
        # Anything else would add the same cost to both hubs, and so hide the growth.
        small = Size(small.retired_jobs, waiting_jobs=0, tasks=2, agents=0, accounts=0)
        large = replace(small, retired_jobs=factor * small.retired_jobs)
        whole = {"GET /v1/backup", "GET /v1/log/export"}
    else:
        factor, ratio_max = 10, RATIO_MAX
        large = Size(*(factor * count for count in astuple(small)))
        # An idle minute counts as a whole, because every agent sends keep-alives.
        whole = {"idle", *both_ages(reads.WHOLE_READS), *clients.WHOLE}

    with Cluster() as first, Cluster() as second:
        nodes = [Node(first), Node(second)]
        for node, size in zip(nodes, [small, large], strict=True):
            contents.fill(node, size)
        for part in options.parts or parts:
            measure(nodes, part)

    limits = {case: WHOLE_RATIO_MAX * factor if case in whole else ratio_max for case in nodes[0].costs}
    exceptions = reads.HISTORY_EXCEPTIONS if options.history else {}
    rows = [row(nodes, case, limit, exceptions) for case, limit in limits.items()]
    for figures in sorted(rows, key=lambda figures: figures["ratio_max"] / figures["ratio"]):
        print(json.dumps(figures))
    if not (options.parts or options.history) and (overlooked := overlooked_operations(nodes[0].costs)):
        sys.exit(f"each operation must be either measured or exempt: {', '.join(sorted(overlooked))}")
    too_costly = [each["case"] for each in rows if each["ratio"] > each["ratio_max"] and "exception" not in each]
    if too_costly and SCALE >= 1:
        sys.exit(f"the ratio exceeds its limit for: {', '.join(too_costly)}")


if __name__ == "__main__":
    main()
