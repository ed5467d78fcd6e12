"""Fills a hub with finished and waiting jobs, large jobs, agents and accounts."""

import base64
import json
import os
import pickle
import struct
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cluster import FORGE, wait_until

from .node import REGION, Node

BENCHES = os.path.abspath(os.environ.get("BENCHES", Path(FORGE).with_name("forge-benches")))
SEGMENT_EVENTS = 65_536
SUBMITTERS = 32
#: The fields of a job that no agent can run.
WAITS = {"requirements": {"regions": ["nowhere"]}, "allow_wait": True}


@dataclass(frozen=True)
class Size:
    retired_jobs: int
    waiting_jobs: int
    #: The number of tasks or shards in each of the large jobs.
    tasks: int
    agents: int
    #: The number of projects, and also that of users and of providers.
    accounts: int


def command(script: str, **spec: Any) -> dict[str, Any]:
    return {"kind": "command", "spec": {"argv": ["sh", "-c", script], "outputs": ["out"], **spec}}


def sweep(task_count: int) -> dict[str, Any]:
    return {"kind": "command", "spec": {"argv": ["echo", "{i}"], "each": [{"name": "i", "from": 1, "to": task_count}]}}


def calls(node: Node, arguments: list[Any]) -> dict[str, Any]:
    """Returns a job of Python calls, whose arguments are stored as a blob."""
    items = [pickle.dumps(argument) for argument in arguments]
    ends = [0]
    for item in items:
        ends.append(ends[-1] + len(item))
    blob = node.upload(struct.pack(f"<{len(ends) + 1}Q", len(items), *ends) + b"".join(items))
    function = {"base64": base64.b64encode(pickle.dumps(repr)).decode()}
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    return {"kind": "python", "spec": {"python": python, "name": "repr", "function": function, "items": blob}}


def simulation(shard_count: int) -> dict[str, Any]:
    option = {"option": "call", "spot": 100, "strike": 100, "rate": 0.05, "volatility": 0.25, "maturity": 1}
    spec = {"model": "european", "params": option, "samples": 10_000 * shard_count, "seed": 1}
    return {"kind": "monte_carlo", "spec": spec, "shard_cells": 10_000}


def fill(node: Node, size: Size) -> None:
    node.connect()
    node.send("PATCH", "/v1/verification", {"holding_days": 0})
    for resource in ("agent", "key", "project", "provider", "user"):
        node.names[resource] = node.get(f"/v1/{resource}s")["data"][0]["id"]
    _add_probes(node, "old")
    _repeat(node, _add_ordinary_job, size.retired_jobs)
    _repeat(node, _add_accounts, size.accounts)
    _add_agents(node, size.agents)
    node.names["large"] = {
        "job": node.run(sweep(size.tasks))["id"],
        "calls": node.run(calls(node, list(range(size.tasks))))["id"],
        "simulation": node.run(simulation(size.tasks))["id"],
    }

    _repeat(node, _add_waiting_job, size.waiting_jobs)
    open_job = node.post("/v1/jobs", sweep(size.tasks) | {"open": True})["id"]
    wait_until(lambda: node.get(f"/v1/jobs/{open_job}")["progress"]["succeeded"] == size.tasks, "the tasks", 600)
    node.names["large"] |= {
        "open": open_job,
        "waiting": node.post("/v1/jobs", sweep(10 * size.tasks) | WAITS)["id"],
        "waiting_simulation": node.post("/v1/jobs", simulation(size.tasks) | WAITS)["id"],
        "last_task": size.tasks - 1,
    }
    node.names["waiting"] = node.post("/v1/jobs", command("touch out") | WAITS)["id"]
    for name, job, listing in [
        ("tasks", "job", "tasks"),
        ("open_tasks", "open", "tasks"),
        ("shards", "simulation", "shards"),
    ]:
        page = node.get(f"/v1/jobs/{node.names['large'][job]}/{listing}?limit=1")
        node.names["large"][f"more_{name}"] = page["next_page_token"]
    _add_probes(node, "recent")

    unfinished_count = node.get("/v1/jobs/summary?state=queued,running")["total"]
    wait_until(lambda: node.metric("forge_jobs") - node.metric("forge_jobs_retired") == unfinished_count, "retirement")
    segment_count = node.get("/v1/jobs")["as_of_index"] // SEGMENT_EVENTS
    wait_until(lambda: node.metric("forge_kv_segments") >= segment_count, "the log to be indexed")


def _repeat(node: Node, add: Callable[[Node, int], None], count: int) -> None:
    with ThreadPoolExecutor(SUBMITTERS, initializer=node.connect) as pool:
        list(pool.map(lambda number: add(node, number), range(count)))
    # The node may have closed this thread's idle connection meanwhile.
    node.connect()


def _add_ordinary_job(node: Node, number: int) -> None:
    """Runs a command that leaves a file, or a call. One job in ten fails, and one in five is in a group of 20."""
    fields = {"name": f"job-{number}", "labels": {"team": f"team-{number % 4}"}}
    if number % 100 < 20:
        fields["group"] = f"sweep-{number // 100}"
    if number % 10 == 0:
        node.run(command(f"echo {number} | tee out; exit 1") | fields, "failed")
    elif number % 10 == 5:
        node.run(command(f"echo {number} | tee out") | fields)
    else:
        node.run(calls(node, [number]) | fields)


def _add_waiting_job(node: Node, number: int) -> None:
    node.post("/v1/jobs", command(f"echo {number} > out") | WAITS | {"name": f"waiting-{number}"})


def _add_accounts(node: Node, number: int) -> None:
    node.post("/v1/projects", {"name": f"project-{number}"})
    node.post("/v1/providers", {"name": f"provider-{number}"})
    node.post("/v1/keys", {"label": f"user-{number}", "project": "default"})


def _add_agents(node: Node, count: int) -> None:
    """Starts agents for built-in kinds, all in one process, which ends with the cluster."""
    folder = node.cluster.folder / "fleet"
    folder.mkdir()
    token = node.post("/v1/agents/enrolments", {"provider": node.names["provider"], "reusable": True})["token"]
    (folder / "tokens").write_text(f"{token}\n" * count)
    process = subprocess.Popen(
        [BENCHES, "run-agents", "1", folder], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    )
    node.cluster.processes["fleet"] = process
    assert process.stdin and process.stdout
    # The process prints a line once the agents have enrolled. It then waits for a line, starts them, and prints again.
    process.stdout.readline()
    process.stdin.write(b"\n")
    process.stdin.flush()
    assert json.loads(process.stdout.readline()) == {"ready": count}
    node.connect()


def _add_probes(node: Node, age: str) -> None:
    """Runs the jobs that the reads ask for. They have `age` as their name, label, group or owner."""
    blob = node.upload(age.encode())
    manifest = node.upload(json.dumps([{"path": "in", "digest": blob, "bytes": len(age)}]).encode())
    fields = {"name": age, "labels": {"age": age}, "group": age}
    job = node.run(command(f"echo {age}; cp in out", inputs=manifest) | fields)
    colleague = node.post("/v1/keys", {"label": age, "project": "default"})
    node.run(command("touch out"), key=colleague["key"])
    node.names[age] = {
        "job": job["id"],
        "index": job["id"].removeprefix("j"),
        "time": job["created_at"],
        "group": job["group"]["id"],
        "blob": blob,
        "call": node.run(calls(node, [age]))["id"],
        "simulation": node.run(simulation(1) | {"requirements": {"regions": [REGION]}})["id"],
    }
