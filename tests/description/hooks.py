"""What a schema cannot say, for schemathesis."""

import functools
import itertools
import os

import requests
import schemathesis
from schemathesis.core.parameters import ParameterLocation

# Fields whose faults depend on other fields, or on what the hub has: objects, blobs, agents.
RELATED = {
    "submitJob": ("#/spec", "#/shard_cells", "#/verify"),
    "planJob": ("#/spec", "#/shard_cells", "#/verify"),
    "inviteAgent": ("#/provider",),
    "createKey": ("#/project",),
    "transferLeader": ("#/node",),
    "signBlob": ("#/range",),
    "requestPayout": ("#/amount",),
}

URL = os.environ["FORGE_URL"]
HEADERS = {"Authorization": f"Bearer {os.environ['FORGE_KEY']}"}
# Chooses every other request.
turns = itertools.cycle((True, False))


def oldest(collection, field="id"):
    """The first object of a list; check.sh made one for most."""
    joiner = "&" if "?" in collection else "?"
    found = requests.get(f"{URL}/v1/{collection}{joiner}order=asc&limit=1", headers=HEADERS, timeout=10)
    found.raise_for_status()
    return next((one[field] for one in found.json()["data"]), "p0")


@functools.cache
def known_parameters(method, path):
    """Path parameters of something that exists."""
    collection = path.split("/")[2]
    if collection == "blobs":
        return {"digest": requests.post(f"{URL}/v1/blobs", data=b"a blob", headers=HEADERS, timeout=10).json()["digest"]}
    if collection == "shards":
        return {"id": oldest("jobs") + ".0", "n": 1}
    if collection == "ledger":
        return {"id": oldest("ledger/accounts", "account")}
    if method == "patch" or path.endswith(("/pause", "/resume")):
        return {"id": oldest("jobs?state=planning,queued,paused")}
    if collection in ("jobs", "agents", "projects", "providers"):
        return {"id": oldest(collection)}
    return {"index": 1, "code": "not-found"}


@schemathesis.hook
def before_call(ctx, case, kwargs):
    """Every other request is about something that exists. Page tokens are good only for the list that gave them, and the run's own
    key must live. Nothing waits for long."""
    operation = case.operation.definition.raw.get("operationId")
    path = case.meta and case.meta.components.get(ParameterLocation.PATH)
    if path and path.mode.is_positive and next(turns):
        known = known_parameters(case.operation.method.lower(), case.operation.path)
        case.path_parameters.update({name: value for name, value in known.items() if name in case.path_parameters})
    if case.query and case.meta and case.meta.generation.mode.is_positive:
        if operation == "getDiff":
            case.query["from"] = "1"  # never later than `to`
        case.query.pop("page_token", None)
        if "wait" in case.query:
            case.query["wait"] = "10ms"
            case.query.pop("at", None)  # The description says in words that these exclude each other.
    if operation == "revokeKey":
        case.path_parameters["id"] = "k1"


@schemathesis.hook
def after_call(ctx, case, response):
    """Cancels new jobs: a project may have so many open ones."""
    if response.status_code == 201 and case.operation.definition.raw.get("operationId") in ("submitJob", "retryJob"):
        url = f"{URL}/v1/jobs/{response.json()['id']}/cancel"
        cancelled = requests.post(url, headers=HEADERS, timeout=10)
        if cancelled.status_code != 409:  # It has failed already, for example because of its deadline.
            cancelled.raise_for_status()


@schemathesis.check
def refusals_are_described(ctx, response, case):
    """A request that fits the description is refused only for faults of related fields."""
    if response.status_code != 422 or not case.meta or not case.meta.generation.mode.is_positive:
        return
    operation = case.operation.definition.raw.get("operationId")
    faults = [fault for fault in response.json()["errors"] if not fault["pointer"].startswith(RELATED.get(operation, ()))]
    assert not faults, f"the description allows what the hub refuses: {faults}"
