"""Measures one row of the table."""

import json
import math
import os
import shutil
from dataclasses import asdict
from typing import Any

import numpy as np

from . import peers
from .case import Case, Row
from .hub import VOLUME, last_stages, new_hub
from .processes import run

COLUMNS = (
    *("peer_s", "hub_s", "agent_s", "client_s", "total", "hub", "in", "out", "stages", "chain", "ceiling"),
    *("total_f32", "extra_ms", "estimate", "upload_s"),
)
#: The fleet for which the second run is planned.
WIDE_CPUS = 1024


def measure(row: Row, counts_bytes: bool) -> dict[str, Any]:
    """Returns the `COLUMNS`, and the details behind them. A figure that does not apply is NaN."""
    case = row.prepare()
    spec = case.spec.replace("@", f"volume:{VOLUME}/") if row.is_on_volume else case.spec
    submit = f"forge submit {spec} --save out"

    with new_hub(row, counts_bytes) as hub:
        cost = hub.measure(submit)
        result = json.loads(run("forge job result last -o json"))
        spent = float(json.loads(run("forge job show last -o json"))["credits"]["spent"])
    ours = np.array(case.figures(result))
    shutil.rmtree("out", ignore_errors=True)

    with new_hub(row, counts_bytes, cpus=WIDE_CPUS, shards_max=1) as hub:
        wide_stages = last_stages(hub.measure(submit, sample_interval_s=0.03).samples)
    shutil.rmtree("out", ignore_errors=True)

    estimated = _estimated_credits(row, spec)
    upload_s = _upload_s(row, case) if row.times_upload else math.nan
    reports = peers.time_all(case.peers, ours, case.tolerance)
    float32_reports = peers.time_all(case.float32_peers, ours, case.tolerance)

    peer, peer_s = _fastest(reports)
    float32_peer, float32_peer_s = _fastest(float32_reports)
    total_s = cost.hub_s + cost.agent_s + cost.client_s
    chain = cost.hub_s + sum(stage["longest"] for stage in wide_stages)
    input_bytes = sum(map(os.path.getsize, case.files())) or math.nan
    figures = asdict(cost)
    del figures["samples"]
    return figures | {
        "peer": peer,
        "peer_s": peer_s,
        "total": total_s / peer_s,
        "hub": cost.hub_s / peer_s,
        "in": cost.received / input_bytes,
        "out": cost.sent / input_bytes,
        "stages": len(wide_stages),
        "chain": chain,
        "ceiling": peer_s / chain,
        "total_f32": total_s / float32_peer_s,
        "extra_ms": 1000 * (total_s - peer_s),
        "estimate": estimated / spent if spent else math.nan,
        "upload_s": upload_s,
        "input_bytes": input_bytes,
        "estimated_credits": estimated,
        "spent_credits": spent,
        "peers": reports,
        "peer_f32": float32_peer,
        "peers_f32": float32_reports,
        "wide_stages": wide_stages,
    }


def _estimated_credits(row: Row, spec: str) -> float:
    """Returns a dry run's estimate. It uploads the input, and must not learn from the job, so it has its own hub."""
    with new_hub(row, counts_bytes=False):
        credits = json.loads(run(f"forge submit {spec} --dry-run -o json"))["credits"]
    # Only a job with several stages has an expected cost.
    return float(credits.get("expected") or credits["low"])


def _upload_s(row: Row, case: Case) -> float:
    """Returns the CPU time that the client and a new hub take to upload the input."""
    with new_hub(row, counts_bytes=False) as hub:
        costs = [hub.measure(f"forge blob put {name}") for name in case.files()]
    return sum(cost.hub_s + cost.client_s for cost in costs)


def _fastest(reports: dict[str, dict[str, float]]) -> tuple[str, float]:
    if not reports:
        return "none", math.nan
    name = min(reports, key=lambda each: reports[each]["cpu"])
    return name, reports[name]["cpu"]
