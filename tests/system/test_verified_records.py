"""What clients and later jobs get to see of results that are withheld, disputed or recalled."""

import os
import signal

import numpy
import pytest
from cluster import Cluster, wait_until

import forge_hub


@pytest.fixture
def team(tmp_path, monkeypatch):
    """A team's hub with two agents, as the current context."""
    with Cluster() as started:
        started.start_team()
        started.add_agent()
        started.add_agent("a2", "--software rare")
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


def assurances(team, job):
    return [task["assurance"] for task in team.get(f"/v1/jobs/{job}/tasks")["data"]]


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
        for path in ("tasks/0/files/out", "tasks/0/files/out?of_attempt=1"):
            with pytest.raises(forge_hub.NotFoundError):
                get(path)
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
    job = run(team, "-- true")
    for mode, expected in [("standard", 0), ("redundant:20", 0), ("redundant:20", 1), ("standard", 1), ("none", 1)]:
        job = run(team, f"--reuse {job} --verify {mode} -- true")
        assert reused_count(team, job) == expected, mode


def test_job_with_one_machine_is_refused_or_waits_for_a_second(team):
    line = "--verify standard --software rare -- echo 42"
    assert "needs a second machine" in team.sh(f"! forge run {line} 2>&1")
    job = run(team, f"--detach --allow-wait {line}")
    wait_until(lambda: "another machine to check" in str(team.get(f"/v1/jobs/{job}")["waiting_reason"]))
    team.add_agent("a3", "--software rare")
    team.forge(f"job wait {job}")
    assert assurances(team, job) == ["confirmed"]


def test_disputed_task_fails_alone_and_its_copies_can_be_saved(team, member, tmp_path):
    program = "sh -c 'od -N{n} /dev/urandom | tee out'"
    job = run(team, f"--verify redundant:100 --each n=0,16 --output out --save results -- {program}", 3)
    assert len(list((tmp_path / "results").rglob("out"))) == 1
    shown = team.forge(f"job show {job}")
    assert ": file `out`\n" in shown
    assert f"forge job result {job} --copies 1 --save DIR" in shown

    team.forge(f"job result {job} --copies 1 --save copies")
    files = {path.read_text() for path in (tmp_path / "copies").rglob("out")}
    assert len(files) == 2
    assert {path.read_text() for path in (tmp_path / "copies").glob("*.stdout")} == files

    retry = member.job(job).retry()
    wait_until(retry.done)
    assert reused_count(team, retry.id) == 1
    for each in (job, retry.id):
        assert assurances(team, each) == ["confirmed", "disputed"]
        summary = team.get(f"/v1/jobs/{each}")["verification"]["summary"]
        assert summary == "1 of 2 tasks confirmed by another machine; 1 disputed; stdout not compared"


def test_verdict_reaches_dependent_jobs_and_bars_the_machine_until_it_is_cleared(team):
    team.add_agent("a3", "--hostname faulty --software faulty --launcher 'env ERROR=1'")
    program = "-- sh -c 'echo 42$ERROR'"
    first = run(team, f"--software faulty {program}")
    reusing = run(team, f"--software faulty --reuse {first} {program}")
    child = run(team, f"--after {first}=in -- true")
    grandchild = run(team, f"--after {child}=in -- true")
    waiting = run(team, f"--after {first}= -- true")
    team.forge(f"--yes job delete {child}")
    assert "ASSURANCE" not in team.forge(f"job result {first}")

    run(team, f"--verify redundant:100 --each n=1..6 {program}")
    assert (reused_count(team, reusing), assurances(team, reusing)) == (1, ["recalled"])
    assert "recalled" in team.forge(f"job result {first}", code=9)
    for line in (f"logs {first} --raw", f"job wait {first}", f"job wait {waiting} {grandchild}"):
        team.forge(line, code=9)
    assert team.forge(f"logs {first} --raw --partial") == "421"
    assert "later outvoted" in team.forge(f"job show {reusing}")
    assert f"inputs come from the recalled job {first}" in team.forge(f"job show {grandchild}")
    assert "recall" not in team.get(f"/v1/jobs/{waiting}")

    team.forge(f"job retry {grandchild} --failed --after {waiting}=in")
    retry = team.json("job show last")
    assert (retry["progress"]["reused"], retry.get("recall")) == (0, None)

    assert "OUTVOTED IN" in team.forge("agent list")
    assert "forge agent clear" in team.sh("! forge run --software faulty -- true 2>&1")
    assert "outvoted_in" not in team.json(f"agent clear faulty {team.project}")
    run(team, "--software faulty -- true")


def test_recall_reaches_file_references_added_calls_and_checkpoints(team, member):
    (dishonest,) = (agent["id"] for agent in team.get("/v1/agents")["data"] if "rare" in agent["software"])
    numpy.save("a.npy", numpy.eye(2))
    matrix = run(team, "--software rare --input a.npy --output b.npy -- cp a.npy b.npy")
    team.forge(f"submit blas op=syrk A={matrix}:b.npy")
    product = team.forge("job show last -o id")

    value = member.options(software="rare").submit(abs, -1)
    value.result()
    with member.executor(1) as pool:
        pooled = pool.submit(os.getenv, "FORGE_JOB").result()
        assert pool.submit(abs, value).result() == 1

    program = """sh -c 'cat state && exit; trap "echo 1 > state; exit 85" TERM; sleep 60 & wait'"""
    interrupted = run(team, f"--software rare --checkpoint state --time-limit 1s -- {program}", 124)
    team.forge(f"job retry {interrupted} --time-limit 1m")
    resumed = team.forge("job show last -o id")

    team.forge(f"--yes agent remove {dishonest} --dishonest --reason forgery")
    for job, source in {product: matrix, pooled: value.id, resumed: interrupted}.items():
        assert f"inputs come from the recalled job {source}" in team.forge(f"job show {job}")

    for read in (
        member.job(value.id).result,
        lambda: member.job(value.id).result(return_exceptions=True),
        lambda: next(member.job(value.id).as_completed()),
        lambda: value.save("saved"),
        member.job(matrix).result,
        lambda: member.job(matrix).save("saved"),
        member.job(matrix).tasks().to_pandas,
    ):
        with pytest.raises(forge_hub.JobRecalledError, match="partial=True"):
            read()
    with pytest.warns(forge_hub.ForgeWarning, match="was recalled"):
        assert member.job(value.id).result(partial=True) == 1
    with pytest.raises(forge_hub.JobRecalledError):
        member.request("GET", f"/v1/jobs/{matrix}/archive?tasks=0")
