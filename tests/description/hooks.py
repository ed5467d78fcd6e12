"""Schemathesis hooks for constraints that a schema cannot express."""

import functools
import itertools
import os
import uuid

import requests
import schemathesis
from schemathesis.core.parameters import ParameterLocation

# Fields whose validity depends on other fields or on the hub's state (objects, blobs, agents), or whose syntax is
# described only in words.
JOB = ("#/after", "#/requirements/gpu")
TASK_OPTIONS = (
    "#/inputs",
    "#/time_limit",
    "#/grace_period",
    "#/retries",
    "#/max_failures",
    "#/max_memory_bytes",
    "#/network",
    "#/secrets",
    "#/volumes",
    "#/log_limit_bytes",
)
RELATED = {
    "submitJob": (*JOB, "#/spec", "#/shard_cells", "#/verify"),
    "planJob": (*JOB, "#/spec", "#/shard_cells", "#/verify"),
    "changeJob": (*JOB, "#/time_limit"),
    "retryJob": (*JOB, *TASK_OPTIONS, "#/spec", "#/failed_only", "#/from_start"),
    "inviteUser": ("#/name", "#/auditor"),
    "changeUser": ("#/name",),
    "inviteAgent": ("#/provider", "#/anchor"),
    "removeAgent": ("#/refund",),
    "createKey": ("#/project", "#/provider", "#/scopes"),
    "revokeCredits": ("#/amount",),
    "changeRetention": ("#/retire_after",),
    "setScheduling": ("#/preempt_after",),
    "transferLeader": ("#/node",),
    "signBlob": ("#/range",),
    "requestPayout": ("#/amount",),
}

URL = os.environ["FORGE_URL"]
HEADERS = {"Authorization": f"Bearer {os.environ['FORGE_KEY']}"}
# Selects every other request.
alternate = itertools.cycle((True, False))


def oldest(collection, field="id"):
    """Returns a field of the oldest object in a list. check.sh seeds most lists."""
    joiner = "&" if "?" in collection else "?"
    found = requests.get(f"{URL}/v1/{collection}{joiner}order=asc&limit=1", headers=HEADERS, timeout=10)
    found.raise_for_status()
    return next((one[field] for one in found.json()["data"]), "p0")


def unfinished_jobs():
    found = requests.get(f"{URL}/v1/jobs?limit=500", headers=HEADERS, timeout=10)
    return {job["id"] for job in found.json()["data"] if "ended_at" not in job}


@functools.cache
def known_parameters(method, path):
    """Returns path parameters that refer to an existing object."""
    collection = path.split("/")[2]
    if collection == "blobs":
        return {
            "digest": requests.post(f"{URL}/v1/blobs", data=b"a blob", headers=HEADERS, timeout=10).json()["digest"]
        }
    if collection == "shards":
        return {"id": oldest("jobs") + ".0", "n": 1}
    if collection == "ledger":
        return {"id": oldest("ledger/accounts", "account")}
    if method == "patch" or path.endswith(("/pause", "/resume")):
        return {"id": oldest("jobs?state=planning,queued,paused")}
    if collection in ("jobs", "agents", "projects", "providers"):
        return {"id": oldest(collection)}
    return {"code": "not_found"}


@schemathesis.hook
def before_load_schema(ctx, raw_schema):
    """Narrows `Forge-Version` to the hub's own, since it serves few others."""
    version = requests.get(f"{URL}/livez", timeout=10).headers["Forge-Version"]
    raw_schema["components"]["parameters"]["Forge-Version"]["schema"]["enum"] = [version]


@schemathesis.hook
def before_call(ctx, case, kwargs):
    """Points every other request at an existing object, drops page tokens (which are bound to their list), avoids reusing
    idempotency keys, shortens long polls, and keeps the run's own API key from being revoked."""
    operation = case.operation.definition.raw.get("operationId")
    path = case.meta and case.meta.components.get(ParameterLocation.PATH)
    if path and path.mode.is_positive and next(alternate):
        known = known_parameters(case.operation.method.lower(), case.operation.path)
        case.path_parameters.update({name: value for name, value in known.items() if name in case.path_parameters})
    if case.query and case.meta and case.meta.generation.mode.is_positive:
        case.query.pop("page_token", None)
        # The run creates several projects with one name, and the syntax of an ID is described only in words.
        if "project" in case.query:
            case.query["project"] = oldest("projects")
        if operation == "explainAttempt" and "agent" in case.query:
            case.query["agent"] = oldest("agents")
        if "wait" in case.query:
            case.query["wait"] = "10ms"
            case.query.pop("at", None)  # Mutually exclusive with `wait`, which the schema cannot express.
    if case.headers and "Idempotency-Key" in case.headers and case.meta and case.meta.generation.mode.is_positive:
        case.headers["Idempotency-Key"] = str(uuid.uuid4())
    if case.headers and "Forge-Join" in case.headers and case.meta and case.meta.generation.mode.is_positive:
        # These headers are mutually exclusive with `Forge-Join`, which the schema cannot express.
        case.headers.pop("Forge-Part", None)
        case.headers.pop("Upload-Offset", None)
    if case.headers and "Forge-Min-Index" in case.headers and str(case.headers["Forge-Min-Index"]).isdigit():
        # The hub would wait for a later event, and then fail. A number beyond 64 bits is left to be rejected.
        # Schemathesis puts the API key back into a case that has been changed, so change no more than is needed.
        if 1 < int(case.headers["Forge-Min-Index"]) < 2**64:
            case.headers["Forge-Min-Index"] = "1"
    if operation == "watchJob" and case.path_parameters.get("id") in unfinished_jobs():
        case.path_parameters["id"] = oldest("jobs")  # The stream would not end.
    if operation == "revokeKey":
        case.path_parameters["id"] = "k1"


@schemathesis.hook
def after_call(ctx, case, response):
    """Cancels new jobs to stay below the project's limit of active jobs."""
    if response.status_code == 201 and case.operation.definition.raw.get("operationId") in ("submitJob", "retryJob"):
        url = f"{URL}/v1/jobs/{response.json()['id']}/cancel"
        cancelled = requests.post(url, headers=HEADERS, timeout=10)
        if cancelled.status_code != 409:  # The job has already failed, for example by missing its deadline.
            cancelled.raise_for_status()


def is_quoted_out_of_range(body, pointer):
    """Whether a field is an integer in quotes that is not between 2^53 and 2^64. Its pattern only counts the digits."""
    value = body
    for name in pointer.split("/")[1:]:
        value = value.get(name) if isinstance(value, dict) else None
    return isinstance(value, str) and value.isdigit() and not 2**53 < int(value) < 2**64


@schemathesis.check
def rejections_are_described(ctx, response, case):
    """A request that matches the description may be rejected only because of a field in RELATED."""
    if response.status_code != 422 or not case.meta or not case.meta.generation.mode.is_positive:
        return
    operation = case.operation.definition.raw.get("operationId")
    faults = [
        fault for fault in response.json()["errors"] if not fault["pointer"].startswith(RELATED.get(operation, ()))
    ]
    faults = [fault for fault in faults if not is_quoted_out_of_range(case.body, fault["pointer"])]
    assert not faults, f"the description allows a request that the hub rejects: {faults}"
