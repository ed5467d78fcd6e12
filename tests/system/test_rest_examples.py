"""Sends the examples of the REST reference to a hub, and compares its responses with theirs.

An exchange in `examples.json` names its operation, and may have `path` parameters, a `query`, a JSON `request` or the
name of a file to `upload`. Its `response` is what a hub has answered. The IDs and digests in that are replaced by those
of this run in all later exchanges. UPDATE_EXAMPLES=1 records the responses anew, and the hub then has to be rebuilt.
"""

import json
import math
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from cluster import Cluster
from rest import Rest
from samples import netcdf, npy

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "hub/server/src/ingress/description/examples.json"
DATA = ROOT / "tests/oracles/data"
NAME = re.compile(r"blake3:[0-9a-f]{64}|\b[jkpuv]\d+\b")


def video(folder):
    source = ["-f", "lavfi", "-i", "testsrc2=s=320x180:r=24:d=2"]
    subprocess.run(["ffmpeg", "-nostdin", "-v", "error", *source, folder / "talk.mp4"], check=True)
    return (folder / "talk.mp4").read_bytes()


def files(folder):
    def temperature(time, north, east):
        return math.sin(time + east / 20) + math.cos(time) * north / 50

    return {
        "doses.csv": b"sample,dose\na,1\nb,2\nc,4\n",
        "a.npy": npy(60, 40, lambda row, column: (row * column) % 7 - 3),
        "b.npy": npy(40, 50, lambda row, column: row - column),
        "talk.mp4": video(folder),
        "sst.nc": netcdf(range(30, 75, 5), range(-20, 45, 5), range(24), temperature),
        "tracks.csv": (DATA / "cat_model_tracks.csv").read_bytes(),
        "exposure.csv": (DATA / "cat_model_exposure.csv").read_bytes(),
    }


def missing_fields(shown, actual, path=""):
    """Returns the fields that an example shows, and that a response lacks or has with another type."""
    if isinstance(shown, dict) and isinstance(actual, dict):
        found = [f"{path}/{name}" for name in shown if name not in actual]
        pairs = [(f"{path}/{name}", shown[name], actual[name]) for name in shown if name in actual]
    elif isinstance(shown, list) and isinstance(actual, list):
        found = []
        pairs = [(f"{path}/0", *pair) for pair in zip(shown[:1], actual[:1], strict=False)]
    else:
        is_same_type = type(shown) is type(actual) or {type(shown), type(actual)} == {int, float}
        return [] if is_same_type or shown is None or actual is None else [path]
    return found + [field for where, one, other in pairs for field in missing_fields(one, other, where)]


def without_secrets(response):
    return json.loads(re.sub(r"\b(f[ka])_[\w-]{20,}", r"\1_…", json.dumps(response)))


@pytest.mark.skipif(not shutil.which("ffmpeg"), reason="this machine lacks ffmpeg")
def test_hub_answers_as_the_examples_say(tmp_path):
    contents = files(tmp_path)
    recorded = []
    names = {}
    with Cluster() as cluster:
        ready = cluster.start_dev("--agents 2")
        clients = {"member": Rest(ready["url"], ready["key"]), "operator": Rest(ready["url"], cluster.admin_key)}
        paths = clients["member"].get("/openapi.json").json["paths"]
        routes = {op["operationId"]: (method, path) for path in paths for method, op in paths[path].items()}
        for example in json.loads(EXAMPLES.read_text()):
            exchange = json.loads(NAME.sub(lambda found: names.get(found[0], found[0]), json.dumps(example)))
            method, path = routes[exchange["operation"]]
            url = path.format(**exchange.get("path", {})) + exchange.get("query", "")
            body = exchange.get("request")
            headers = {}
            if name := exchange.get("upload"):
                body = contents[name]
                headers["Content-Disposition"] = f'attachment; filename="{name}"'
            client = clients[exchange.get("as", "member")]
            reply = client.send(method.upper(), url, body, headers)
            assert reply.status == exchange["status"], f"{method} {url}: {reply.json}"
            if exchange["operation"] == "submitJob" and not body.get("allow_wait"):
                job = client.wait(reply.json["id"])
                assert job["state"] == "succeeded" or "summary" not in example, job
            for field in ("id", "digest"):
                if field in example["response"] and reply.status == 201:
                    names[example["response"][field]] = reply.json[field]

            response = without_secrets(reply.json)
            if "summary" not in example:
                response = {field: response[field] for field in ("id", "digest") if field in response}
            recorded.append(exchange | {"response": response})
            if not os.environ.get("UPDATE_EXAMPLES"):
                assert not missing_fields(example["response"], response), f"{method} {url}: {response}"
    if os.environ.get("UPDATE_EXAMPLES"):
        EXAMPLES.write_text(json.dumps(recorded, indent=1, ensure_ascii=False) + "\n")
