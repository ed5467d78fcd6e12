"""What the CLI and the Python client accept and show when a user's own program is verified."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator

import joblib
import pytest
from cluster import Cluster

import forge_hub
from forge_hub import Client, ForgeWarning, InvalidRequestError, JobFailedError

BETWEEN = r"its result differs between .*a\d+.* and .*a\d+.*: "


@pytest.fixture(scope="module")
def fleet() -> Iterator[Client]:
    """Three agents of different providers."""
    with forge_hub.local(task_agents=3, isolate=True) as client:
        yield client


@pytest.fixture(scope="module")
def team() -> Iterator[Cluster]:
    """Two agents of one provider."""
    with Cluster() as started:
        started.start_team()
        started.add_agent("a1", cpus=1)
        started.add_agent("a2", cpus=1)
        yield started


def test_functions_and_programs_are_confirmed(fleet: Client) -> None:
    verified = fleet.options(verify={"agree": 2, "copies": 3, "mode": "quorum"})
    calls = verified.map_async(abs, [-1, -2])
    call = verified.submit(abs, -3)
    program = verified.run("echo 4")
    assert (calls.result(), call.result(), program.result()[0].log()) == ([1, 2], 3, "4\n")
    for job in (calls, call, program):
        status = job.status()
        assert re.fullmatch(r"(\d) of \1 tasks? confirmed by another provider", status["verification"]["summary"])
        assert {task.assurance for task in job.tasks()} == {"confirmed"}
        assert status["result"]["verification"] == {"spot_checked": status["progress"]["total"], "structural": 0}


def test_unverified_exception_is_not_unpickled(fleet: Client) -> None:
    with pytest.raises(forge_hub.CallError, match="raised ValueError"):
        fleet.options(verify="critical").submit(int, "one").result()


def test_random_function_says_what_differed_and_so_does_its_retry(fleet: Client) -> None:
    job = fleet.options(verify="critical").submit(os.urandom, 16)
    with pytest.raises(JobFailedError, match=f"{BETWEEN}value; it also differs on [^,]*\n.*\nhint: seed"):
        job.result()
    assert job.status()["wrong_results"] == 0
    with pytest.raises(JobFailedError, match=BETWEEN):
        job.retry().result()


def test_task_without_a_product_is_not_confirmed(fleet: Client) -> None:
    with pytest.warns(ForgeWarning, match="0 of 1 task confirmed .*; 1 produced nothing to compare"):
        assert fleet.options(verify="standard").run("true").result()[0].assurance == "unchecked"


def test_open_jobs_and_unisolated_calls_are_refused(hub: Client, host: Client) -> None:
    verified = hub.options(verify="standard")
    with pytest.raises(InvalidRequestError, match="cannot be verified"):
        verified.options(open=True).map_async(abs, [1])
    with pytest.raises(TypeError, match="use `map`"), joblib.parallel_config("forge", client=verified):
        joblib.Parallel(2)([joblib.delayed(abs)(1)])
    with pytest.raises(InvalidRequestError, match="isolate=True"):
        host.options(verify="standard").map(abs, [1])


def test_single_run_prints_confirmed_stdout_once(team: Cluster) -> None:
    assert team.forge("run --verify standard -- sh -c 'echo no; exit 7'", code=7) == "no"
    done = team.run(["forge", "run", "--verify", "standard", "--", "echo", "yes"])
    assert (done.stdout, done.stderr) == ("yes\n", "1 of 1 task confirmed by another machine\n")


def test_single_run_withholds_disputed_stdout(team: Cluster) -> None:
    done = team.run(["forge", "run", "--verify", "standard", "--", "od", "-N16", "/dev/urandom"])
    assert (done.returncode, done.stdout) == (125, ""), done.stderr
    for shown in (done.stderr, team.forge("job show last")):
        assert re.search(f"{BETWEEN}stdout", shown), shown
        assert "1 disputed" in shown
        assert "seed all random numbers" in shown


def test_refusal_of_critical_names_the_mode_that_one_provider_can_serve(team: Cluster) -> None:
    refused = team.run(["forge", "run", "--verify", "critical", "--each", "n=1..3", "--", "echo", "{n}"])
    assert refused.returncode != 0
    (mode,) = re.findall(r"`(redundant:\d+)`", refused.stderr)
    team.forge(f"run --verify {mode} --each n=1..3 -- echo {{n}}")
    assert "3 of 3 tasks confirmed by another machine" in team.forge("job show last")


def test_demo_catches_the_dishonest_agent_but_blames_nobody_for_a_random_program() -> None:
    with Cluster() as user:
        figures = user.json("demo -- echo {task}")
        assert (figures["ok"], figures["tasks"], figures["caught"]) == (True, 8, True)
        failed = user.forge(f"demo --data {user.folder}/demo -- od -N16 /dev/urandom", code=9)
        assert re.search("FAIL demo job: .* is not reproducible", failed), failed
