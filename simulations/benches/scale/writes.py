"""The requests that change something. Each function leaves the hub about as it found it, so that it can be repeated."""

import secrets

from cluster import wait_until

from .contents import WAITS, command, simulation, sweep
from .node import Node


def _name() -> str:
    return f"x{secrets.token_hex(6)}"


def jobs(node: Node) -> None:
    node.timed("POST /v1/plans", simulation(1))
    job = node.timed("POST /v1/jobs", sweep(2) | WAITS | {"open": True})["id"]
    node.timed("PATCH /v1/jobs/{job}", {"name": _name()}, job=job)
    node.timed("POST /v1/jobs/{job}/tasks", {"first": 2, "spec": sweep(2)["spec"]}, job=job)
    node.timed("POST /v1/jobs/{job}/tasks/cancel", {"tasks": [0]}, job=job)
    for action in ("keepalive", "pause", "resume", "close", "cancel"):
        node.timed(f"POST /v1/jobs/{{job}}/{action}", {}, job=job)
    job = node.post("/v1/jobs", command("touch out") | WAITS)["id"]
    node.post(f"/v1/jobs/{job}/cancel", {})
    retried = node.timed("POST /v1/jobs/{job}/retry", {}, job=job)["id"]
    node.post(f"/v1/jobs/{retried}/cancel", {})
    node.timed("DELETE /v1/jobs/{job}", job=job)
    node.timed("POST /v1/worker-groups/absent/retire?first_job={job}", job=job)
    with node.timing("a command from submission to result"):
        node.run(command("touch out"))
    with node.timing("a shard from submission to result"):
        node.run(simulation(1))


def large_jobs(node: Node) -> None:
    for action in ("pause", "resume"):
        node.timed(f"POST /v1/jobs/{{large[waiting]}}/{action}", {})
    node.timed("PATCH /v1/jobs/{large[job]}", {"name": _name()})
    node.timed("PATCH /v1/jobs/{large[open]}", {"name": _name()})


def groups(node: Node) -> None:
    group = node.post("/v1/jobs", command("touch out") | WAITS | {"group": _name()})["group"]["id"]
    node.timed("POST /v1/groups/{group}/cancel", {}, group=group)
    node.timed("DELETE /v1/groups/{group}", group=group)


def blobs(node: Node) -> None:
    content = _name().encode()
    blob = node.timed("POST /v1/blobs", content)["digest"]
    node.timed("POST /v1/blobs/exists", {"digests": [blob]})
    node.timed("POST /v1/blobs/sign", {"op": "get", "digest": blob})
    node.timed("DELETE /v1/blobs/{blob}", blob=blob)
    node.timed("PUT /v1/blobs/{blob}", content, blob=blob)


def agents(node: Node) -> None:
    enrolment = node.timed("POST /v1/agents/enrolments", {"provider": node.names["provider"]})["id"]
    node.timed("DELETE /v1/agents/enrolments/{enrolment}", enrolment=enrolment)
    spare, removed = (agent["id"] for agent in node.get("/v1/agents?state=ready&order=desc&limit=2")["data"])
    node.timed("POST /v1/agents/{spare}/quarantine", {"reason": "test"}, spare=spare)
    node.timed("POST /v1/agents/{spare}/release", {"reason": "test"}, spare=spare)
    node.timed("POST /v1/agents/{spare}/drain", {}, spare=spare)
    node.timed("POST /v1/agents/{spare}/undrain", spare=spare)
    node.timed("POST /v1/agents/{removed}/remove", {"reason": "test"}, removed=removed)

    name = _name()
    node.cluster.add_agent(name, invitation=f"--provider {node.names['provider']}")
    leaver = node.get("/v1/agents?order=desc&limit=1")["data"][0]["id"]
    node.cluster.stop(name)
    wait_until(lambda: node.get(f"/v1/agents/{leaver}")["state"] == "offline", "the agent to leave")
    node.timed("POST /v1/agents/{leaver}/retire", leaver=leaver)


def pools(node: Node) -> None:
    offer = {"commands": {}, "idle_timeout_ms": 30_000}
    pool = {"name": "idle", "runner": "bench", "engine": "slurm", "fingerprint": "1", "max": 2, "offer": offer}
    node.timed("POST /v1/pools/poll", pool | {"provider": node.names["provider"], "machines": []})


def users(node: Node) -> None:
    name = _name()
    invitation = node.timed("POST /v1/invitations", {"name": name})["key"]
    accepted = node.timed("POST /v1/invitations/accept", {"secret": secrets.token_hex(32)}, invitation)
    user = node.get(f"/v1/keys/{accepted['id']}")["user"]
    node.timed("PUT /v1/users/self/providers/{provider}", key=accepted["key"])
    node.timed("DELETE /v1/users/self/providers/{provider}", key=accepted["key"])
    second = node.post("/v1/invitations", {"name": name}, accepted["key"])["id"]
    node.timed("PUT /v1/keys/{second}/approval", key=accepted["key"], second=second)
    node.timed("PATCH /v1/users/{user}", {"name": _name()}, user=user)
    node.timed("DELETE /v1/users/{user}", user=user)
    key = node.timed("POST /v1/keys", {"label": _name(), "project": "default"})["id"]
    node.timed("DELETE /v1/keys/{new}", new=key)


def projects(node: Node) -> None:
    new = node.timed("POST /v1/projects", {"name": _name()})["id"]
    node.timed("PUT /v1/projects/{new}/any-provider", new=new)
    node.timed("DELETE /v1/projects/{new}/any-provider", new=new)
    node.timed("DELETE /v1/projects/{new}", new=new)
    node.timed("PATCH /v1/projects/{project}", {"weight": 1})
    node.timed("POST /v1/projects/{project}/credits", {"amount": "1"})
    node.timed("POST /v1/projects/{project}/credits/revoke", {"amount": "1"})
    node.timed("PUT /v1/projects/{project}/quota", {})
    node.timed("PUT /v1/projects/{project}/retention", {"period": "30d"})
    provider = node.timed("POST /v1/providers", {"name": _name()})["id"]
    node.timed("PUT /v1/projects/{project}/providers/{new}", new=provider)
    node.timed("DELETE /v1/projects/{project}/providers/{new}", new=provider)


def payouts(node: Node) -> None:
    for action, body in [("confirm", {"reference": _name()}), ("return", {"reason": "test"})]:
        payout = node.timed("POST /v1/providers/{provider}/payouts", {"amount": "0.000001"})["id"]
        node.timed(f"POST /v1/payouts/{{payout}}/{action}", body, payout=payout)


def settings(node: Node) -> None:
    node.timed("PATCH /v1/cluster/retention", {"retire_after": "0s"})
    node.timed("PUT /v1/cluster/scheduling", {"preempt_after": None})
    node.timed("PATCH /v1/prices", {"gpu_weight": 10})
    node.timed("PATCH /v1/verification", {"holding_days": 0})
    node.timed("POST /v1/cluster/upgrade", {"dry_run": True})
    token = node.timed("POST /v1/cluster/members", {})["id"]
    node.timed("DELETE /v1/cluster/tokens/{token}", token=token)


WRITES = [jobs, large_jobs, groups, blobs, agents, pools, users, projects, payouts, settings]
