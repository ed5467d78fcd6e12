"""The REST API as someone meets it who has only curl: the first things that they try work, or say what does."""

import json
import subprocess
from datetime import datetime, timedelta, timezone

import pytest
from cluster import Cluster
from rest import Rest

PI = {"kind": "monte_carlo", "spec": {"model": "pi", "samples": 10_000}}
APP = "https://app.example.org"


def command(*argv, **spec):
    return {"kind": "command", "spec": {"argv": list(argv), **spec}}


@pytest.fixture(scope="module")
def api():
    with Cluster() as cluster:
        ready = cluster.start_dev(f"--agents 2 --cpus 4 --cors-origin {APP}")
        yield Rest(ready["url"], ready["key"])


def stdout(api, job, task=0):
    return api.get(f"/v1/jobs/{job['id']}/tasks/{task}/log").json["data"]


def curl(api, script, folder):
    variables = {"FORGE_URL": api.url, "FORGE_KEY": api.key, "PATH": "/usr/local/bin:/usr/bin:/bin"}
    done = subprocess.run(["sh", "-c", script], env=variables, cwd=folder, capture_output=True, check=True)
    return json.loads(done.stdout)


@pytest.mark.parametrize(
    "attempt",
    [
        "-F file=@data.csv $FORGE_URL/v1/blobs",
        "-T data.csv $FORGE_URL/v1/blobs",
        "-T data.csv $FORGE_URL/v1/blobs/",
        "-X POST -T data.csv $FORGE_URL/v1/blobs/",
    ],
)
def test_wrong_upload_is_refused_with_a_command_that_works(api, attempt, tmp_path):
    contents = f"sample,dose\n{attempt},1\n".encode()
    (tmp_path / "data.csv").write_bytes(contents)
    before = api.get("/v1/blobs").json["data"]
    problem = curl(api, f'curl -H "Authorization: Bearer $FORGE_KEY" {attempt}', tmp_path)
    assert 400 <= problem["status"] < 500
    assert api.get("/v1/blobs").json["data"] == before

    stored = curl(api, problem["suggestions"][0]["change"].partition("as in: ")[2], tmp_path)
    assert api.get(f"/v1/blobs/{stored['digest']}").body == contents


def test_numbers_in_a_grid_reach_the_program_as_written(api):
    written = ["0.10", "1e-3", "7", "2.0", "123456789012345678901234567890", "true"]
    request = json.dumps(command("echo", "{x}", each=[{"name": "x", "values": "VALUES"}]))
    job = api.run(request.replace('"VALUES"', f"[{', '.join(written)}]"))
    assert [stdout(api, job, task).strip() for task in range(len(written))] == written


def test_short_forms_make_the_same_job_as_the_long_ones(api):
    digest = api.upload(b"a,b\n")
    manifest = api.upload(f'[{{"path":"in/data.csv","digest":"{digest}","bytes":4,"executable":true}}]'.encode())
    short = api.run(command("cat", "in/data.csv", inputs={"in/data.csv": digest}) | {"verify": "none"})
    long = api.run(command("cat", "in/data.csv", inputs=manifest) | {"verify": {"mode": "none"}})
    assert stdout(api, short) == "a,b\n"
    assert (short["request"], short["result"]["digest"]) == (long["request"], long["result"]["digest"])
    assert api.run(PI | {"verify": "redundant:50"})["request"]["verify"] == {"mode": "redundant", "percent": 50}


def test_map_of_inputs_also_works_for_plans_retries_and_added_tasks(api):
    request = command("cat", "in", inputs={"in": api.upload(b"first")})
    assert api.send("POST", "/v1/plans", request).json["shards"]["count"] == 1
    first, again = (api.send("POST", "/v1/jobs", request | {"open": True}, {"Idempotency-Key": "k"}) for _ in "12")
    assert first.json == again.json
    job = first.json
    added = {"first": 1, "spec": request["spec"] | {"inputs": {"in": api.upload(b"second")}}}
    assert api.send("POST", f"/v1/jobs/{job['id']}/tasks", added).status == 201
    api.send("POST", f"/v1/jobs/{job['id']}/close")
    assert api.wait(job["id"])["state"] == "succeeded"
    assert [stdout(api, job, task) for task in (0, 1)] == ["first", "second"]


@pytest.mark.parametrize(
    ("request_body", "fix"),
    [
        (command("true", each={"rate": [1, 2]}), '[{"name": "rate", "values": ["0.01", "0.05"]}]'),
        (command("true", inputs=["data.csv"]), '{"data.csv": "blake3:…"}'),
        (command("true", inputs={"../up": "blake3:" + "0" * 64}), '"data.csv"'),
        (command("true", inputs={"a": "blake3:" + "0" * 64}), "upload the file"),
        (command("true", env=["A=1"]), '{"PYTHONPATH": "text"}'),
        (command("true", time_limit=60), '"90m"'),
        (command("sleep", 1), '"1"'),
        ({"kind": "command", "spec": {"argv": "echo hi"}}, '["echo","{rate}"]'),
        ({"kind": "command", "spec": "echo hi"}, '{"argv":'),
        (PI | {"requirements": 4}, '{"cpu_class": "sse2", "cpus": 1}'),
        (PI | {"cpus": 4}, "move it into `requirements`"),
        (PI | {"limits": {"max_credits": 5}}, '"5"'),
        (PI | {"priority": "7"}, "without quotes"),
        (PI | {"verify": "critcal"}, "did you mean `critical`"),
        (PI | {"verify": True}, '{"mode": "none"}'),
        (PI | {"labels": ["a"]}, '{"team": "ocean"}'),
    ],
)
def test_invalid_job_is_refused_with_an_example(api, request_body, fix):
    reply = api.send("POST", "/v1/jobs", request_body)
    assert reply.status == 422
    assert fix.replace(" ", "") in reply.fixes.replace(" ", ""), reply.json


def test_other_slips_say_what_to_do(api):
    form = api.send("POST", "/v1/jobs", PI, {"Content-Type": "application/x-www-form-urlencoded"})
    assert "Content-Type: application/json" in form.fixes
    assert "slash" in api.get("/v1/jobs/").fixes
    assert "/docs" in api.get("/v1/job").fixes
    assert "queued,running" in api.get("/v1/jobs?state=queued&state=running").fixes


def test_key_without_an_owner_is_refused_with_an_example(api):
    member = Rest(api.url, api.send("POST", "/v1/keys", {"label": "ana", "project": "demo"}).json["key"])
    for client in (api, member):
        assert '"user": "self"' in client.send("POST", "/v1/keys", {"label": "laptop"}).fixes
        assert client.send("POST", "/v1/keys", {"label": "laptop", "user": "self"}).status == 201


def test_uploaded_program_can_be_run(api):
    script = api.upload(b"#!/bin/sh\necho hello\n")
    assert stdout(api, api.run(command("./greet.sh", inputs={"greet.sh": script}))) == "hello\n"


def test_offset_of_a_timestamp_needs_no_escaping(api):
    job = api.run(PI)
    created = datetime.fromisoformat(job["created_at"]).astimezone(timezone(timedelta(hours=2)))
    for shift, is_listed in ((timedelta(milliseconds=-1), True), (timedelta(minutes=1), False)):
        time = (created + shift).isoformat()
        assert "+" in time
        listed = api.get(f"/v1/jobs?created_after={time}").json["data"]
        assert (job["id"] in [each["id"] for each in listed]) == is_listed


@pytest.mark.parametrize("small", [PI, command("echo", "{seed}")], ids=["monte_carlo", "command"])
def test_large_seed_survives_a_client_that_has_only_doubles(api, small):
    seed = 2**64 - 59
    job = api.run(small | {"spec": small["spec"] | {"seed": seed}})
    assert job["request"]["spec"]["seed"] == str(seed)
    as_doubles = json.loads(json.dumps(job["request"]), parse_int=float)
    again = api.run(as_doubles)
    assert (again["request"], again["result"]["digest"]) == (job["request"], job["result"]["digest"])


def test_watch_reports_progress_and_ends_with_the_job(api):
    job = api.submit(command("sleep", "{t}", each=[{"name": "t", "values": [0, 3]}]))
    lines = api.get(f"/v1/jobs/{job}/watch").body.decode().splitlines()
    seen = [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: ")]
    assert [status["state"] for status in seen].index("succeeded") == len(seen) - 1
    assert 1 in [status["progress"]["succeeded"] for status in seen]
    assert api.get(f"/v1/jobs/{job}/watch").body.count(b"data: ") == 1, "a finished job is sent once"


def test_watch_ends_with_its_key(api):
    key = api.send("POST", "/v1/keys", {"label": "watcher", "project": "demo", "scopes": ["jobs:read"]}).json
    job = api.submit(command("sleep", "600"))
    with Rest(api.url, key["key"]).open("GET", f"/v1/jobs/{job}/watch") as stream:
        assert stream.readline().startswith(b"data: ")
        assert api.send("DELETE", f"/v1/keys/{key['id']}").status == 200
        assert b"cancelled" not in stream.read().replace(b'"cancelled":', b"")
    api.send("POST", f"/v1/jobs/{job}/cancel")


def test_events_can_be_followed_from_now_and_resumed_before_the_first(api):
    def values(stream, field):
        return (line.decode().split(": ", 1)[1].strip() for line in stream if line.startswith(f"{field}: ".encode()))

    api.run(PI)
    path = "/v1/events?after=now&type=job.submitted"
    with api.open("GET", path, headers={"Accept": "text/event-stream"}) as stream:
        position = next(values(stream, "id"))
        job = api.submit(PI)
        assert json.loads(next(values(stream, "data")))["subject"] == job
    with api.open("GET", path, headers={"Accept": "text/event-stream", "Last-Event-ID": position}) as stream:
        assert json.loads(next(values(stream, "data")))["subject"] == job


def test_only_the_api_is_shared_and_only_with_listed_origins(api):
    def allowed(path, origin, method="GET", client=api):
        preflight = {"Access-Control-Request-Method": "POST"} if method == "OPTIONS" else {}
        headers = client.send(method, path, headers={"Origin": origin} | preflight).headers
        assert "Access-Control-Allow-Credentials" not in headers
        return headers["Access-Control-Allow-Origin"] == origin

    assert allowed("/v1/jobs", APP) and allowed("/v1/jobs", APP, "OPTIONS")
    assert allowed("/v1/jobs", APP, client=Rest(api.url, "wrong")), "a page can read errors"
    for method in ("GET", "OPTIONS"):
        assert not allowed("/v1/jobs", f"{APP}.evil.example", method) and not allowed("/v1/jobs", "null", method)
        assert not any(allowed(path, APP, method) for path in ("/", "/jobs", "/login", "/ui/changes", "/metrics"))


def test_description_leaves_out_internal_operations(api):
    public, whole = (api.get(f"/openapi.json{query}").json for query in ("", "?internal=true"))
    assert "/v1/pools/poll" in whole["paths"] and "PoolOrders" in whole["components"]["schemas"]
    assert "PoolOrders" not in public["components"]["schemas"]
    assert {operation["x-stability"] for item in public["paths"].values() for operation in item.values()} == {"stable"}


def test_scheduling_settings_are_not_replaced_by_a_missing_body(api):
    path = "/v1/cluster/scheduling"
    assert api.send("PUT", path, {"preempt_after": "10m"}).status == 200
    assert api.send("PUT", path).status == 400
    assert api.get(path).json["preempt_after"] == "10m"
    assert api.send("PUT", path, {}).json["preempt_after"] is None
