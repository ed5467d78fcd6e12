"""What clients and later jobs get to see of results that are withheld or disputed."""

import signal

import pytest
from cluster import Cluster, wait_until

import forge_hub


@pytest.fixture
def team(tmp_path, monkeypatch):
    """A team's hub with one agent, as the current context."""
    with Cluster() as started:
        started.start_team()
        started.add_agent()
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("FORGE_CONFIG_DIR", started.variables["FORGE_CONFIG_DIR"])
        yield started


@pytest.fixture
def member(team):
    """A client that is not an operator."""
    with forge_hub.Client() as admin:
        (project,) = admin.request("GET", "/v1/projects")["data"]
        request = {"project": project["id"], "label": "tests", "scopes": ["jobs:read", "jobs:write", "blobs"]}
        key = admin.request("POST", "/v1/keys", request)
    with forge_hub.Client(team.urls["n1"], key["key"], team.ca) as client:
        client._pins_packages = False
        yield client


def run(team, line, code=0):
    team.sh(f"forge run {line}", code)
    return team.forge("job show last -o id")


def reused_count(team, job):
    return team.get(f"/v1/jobs/{job}")["progress"]["reused"]


def test_no_reader_sees_a_result_before_its_job_is_verified(team, member):
    # Task 0 succeeds, while task 1 keeps the job from ending.
    program = """sh -c 'echo 42 > out; cat fields; sleep {n}'"""
    team.sh("""echo '{"answer": 42}' > fields""")
    options = "--each n=0,600 --input fields --output out"
    job = run(team, f"--detach --verify standard {options} -- {program}")

    def get(path):
        return member.request("GET", f"/v1/jobs/{job}/{path}")

    def assert_withheld(state):
        for task in (get("tasks/0"), get("tasks")["data"][0]):
            assert (task["state"], task["fields"], task["outputs"]) == (state, {}, [])
            assert task.get("stdout_digest") is None
        assert get("tasks?sort=finished")["data"] == []
        assert [column["name"] for column in get("tasks/summary")["columns"]] == ["n"]
        assert get("shards")["data"][0]["attempts"][-1]["outcome"] == "compared"
        with pytest.raises(forge_hub.NotFoundError):
            get("tasks/0/files/out")
        assert member._transport.request("GET", f"/v1/jobs/{job}/tasks/0/files").data == b""
        events = member.request("GET", "/v1/events?type=result.received,blob.recorded")["data"]
        assert {event["type"] for event in events} <= {"blob.recorded"}
        assert pack["index"] not in [event["index"] for event in events]
        with pytest.raises(forge_hub.NotFoundError):
            member.request("GET", f"/v1/blobs/{pack['data']['digest']}")
        assert "answer" in get("tasks/0/log")["data"]

    wait_until(lambda: any("withheld" in (task.get("detail") or "") for task in get("tasks")["data"]))
    pack = team.get("/v1/events?type=blob.recorded")["data"][-1]
    assert_withheld("queued")
    team.forge(f"cancel {job}")
    assert_withheld("cancelled")

    assert "answer" not in team.sh(f"forge job result {job} -o csv || true")
    assert team.sh(f"forge run --after-any {job}=parts -- find . -name out") == ""
    assert reused_count(team, run(team, f"--reuse {job} {options.replace('0,600', '0')} -- {program}")) == 0
    retry = member.job(job).retry()
    wait_until(lambda: team.get(f"/v1/jobs/{retry.id}/tasks")["data"])
    assert reused_count(team, retry.id) == 0


def test_values_appear_only_when_their_job_is_verified(team, member):
    verified = member.options(verify="standard")
    job = verified.map_async(lambda n: signal.pause() if n else 42, range(2))
    wait_until(lambda: any(task.get("detail") for task in team.get(f"/v1/jobs/{job.id}/tasks")["data"]))
    page = member._transport.request("GET", f"/v1/jobs/{job.id}/values")
    assert (page.data, "Forge-Next-Page-Token" in page.headers) == (b"", True)
    job.cancel()
    page = member._transport.request("GET", f"/v1/jobs/{job.id}/values")
    assert (page.data, "Forge-Next-Page-Token" in page.headers) == (b"", False)
    assert verified.map_async(abs, [-1, -2]).result() == [1, 2]


def test_verified_job_reuses_only_what_was_verified_as_strictly(team):
    team.add_agent("a2")
    job = run(team, "-- true")
    for mode, expected in [("standard", 0), ("redundant:20", 0), ("redundant:20", 1), ("standard", 1), ("none", 1)]:
        job = run(team, f"--reuse {job} --verify {mode} -- true")
        assert reused_count(team, job) == expected, mode


def test_dispute_without_a_majority_says_what_differed(team):
    team.add_agent("a2")
    job = run(team, "--verify standard --each n=1..2 -- date +%s%N", 3)
    (dispute,) = team.get(f"/v1/jobs/{job}/disputes")["data"]
    votes = [(result["agrees_with_first"], result["outvoted"]) for result in dispute["results"]]
    assert votes == [(True, False), (False, False)]
    assert dispute["differences"] == [{"product": "stdout", "name": None, "change": "changed"}]
