"""Verified commands and functions on real agents, some of which have a wrong `answer` program on their PATH.

FORGE_FULL=1 runs the whole matrix. Right digests with wrong bytes are in `tests/it/rest/verified_tasks.rs`.
"""

from __future__ import annotations

import itertools
import os
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster import WAIT_SECONDS_MAX, Cluster, wait_until

import forge_hub

TASK_COUNT = 6
RIGHT = "42\n"
#: In each script, only one part of the result depends on the machine.
SCRIPTS = {
    "file": "answer > out; echo 42",
    "stdout": "echo 42 > out; answer",
    "failure": "echo 42 | tee out; test $(answer) = 42",
    "success": "echo 42 | tee out; test $(answer) != 42",
}
MATRIX = [
    (1, "standard", "command", "stdout"),
    (1, "critical", "function", "failure"),
    (2, "critical", "command", "file"),
    (2, "standard", "function", "stdout"),
]
if os.environ.get("FORGE_FULL") == "1":
    MATRIX = list(itertools.product([1, 2], ["standard", "critical"], ["command", "function"], SCRIPTS))


class Fleet(Cluster):
    """A hub whose agents have one CPU each."""

    def add_machine(self, name: str, provider: str, answer: int = 42) -> None:
        program = self.folder / f"{name}-software/bin/answer"
        program.parent.mkdir(parents=True)
        program.write_text(f"#!/bin/sh\necho {answer}\n")
        program.chmod(0o755)
        invitation = f"--provider {provider} --anchor" if name == "anchor" else f"--provider {provider}"
        options = f"--hostname {name} --allow-project other --software {name}"
        if name != "liar2":
            options += " --software one-liar"
        variables = {"PATH": f"{program.parent}:{self.variables['PATH']}"}
        self.add_agent(name, options, cpus=1, invitation=invitation, variables=variables)

    def agents(self) -> dict[str, Any]:
        return {agent["host"]: agent for agent in self.get("/v1/agents")["data"]}

    def client(self, project: str = "default") -> forge_hub.Client:
        key = self.json(f"key create {project}-tests --project {project}")["key"]
        client = self.enter_context(forge_hub.Client(self.urls["n1"], key, self.ca))
        client._pins_packages = False
        return client

    def command(self, script: str, options: str, project: str = "default") -> Any:
        """Run a shell script as several tasks, and return the finished job."""
        line = f"run --detach --memory 200M --each n=1..{TASK_COUNT} {options} -- sh -c {shlex.quote(script)} {{n}}"
        return self.finish(self.client(project).job(self.json(f"--in-project {project} {line}")["id"]))

    def finish(self, job: Any) -> Any:
        """Wait until a job has ended, and all agents are free for the next."""
        wait_until(job.done)
        wait_until(lambda: all(agent["state"] == "ready" for agent in self.agents().values()))
        return job

    def events(self, job: Any, kind: str) -> list[Any]:
        return [event["data"] for event in self.get(f"/v1/events?subject={job.id}&type={kind}")["data"]]

    def hosts(self, ids: list[str]) -> set[str]:
        return {host for host, agent in self.agents().items() if agent["id"] in ids}

    def outvoted(self, job: Any) -> set[str]:
        return {machine["host"] for machine in job.status()["verification"]["outvoted"]}

    def disputes(self, job: Any) -> list[Any]:
        return self.get(f"/v1/jobs/{job.id}/disputes")["data"]


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with Fleet() as fleet:
        fleet.start()
        fleet.forge("project create other")
        fleet.forge("project credits other 1000000")
        for provider in ("honest", "dishonest"):
            fleet.forge(f"provider create {provider}")
            fleet.forge(f"project set default --allow-provider {provider}")
        fleet.forge("project set other --allow-provider dishonest")
        fleet.add_machine("liar1", "dishonest", 41)
        fleet.add_machine("liar2", "dishonest", 41)
        fleet.add_machine("anchor", "owner")
        fleet.add_machine("honest", "honest")
        yield fleet


@pytest.mark.filterwarnings("ignore:several calls wrote")
@pytest.mark.parametrize(("liar_count", "mode", "kind", "lie"), MATRIX)
def test_wrong_result_reaches_neither_the_client_nor_a_dependent_job(
    fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, liar_count: int, mode: str, kind: str, lie: str
) -> None:
    monkeypatch.chdir(tmp_path)
    software = ["one-liar"] if liar_count == 1 else []
    # With declared outputs, a command's stdout would only be a log.
    has_outputs = (kind, lie) != ("command", "stdout")
    if kind == "command":
        outputs = "--output out" if has_outputs else ""
        required = "".join(f" --software {name}" for name in software)
        job = fleet.command(SCRIPTS[lie], f"--verify {mode} {outputs}{required}")
    else:
        # The script's stdout becomes the function's value, and its exit code an exception.
        runner = fleet.client().options(verify=mode, outputs=["out"], software=software, memory="200M")
        scripts = [SCRIPTS[lie]] * TASK_COUNT
        job = runner.map_async(lambda script: subprocess.check_output(script, shell=True, text=True), scripts)
        fleet.finish(job)

    # A machine whose tasks fail may only lack a library.
    liars = {f"liar{number + 1}" for number in range(liar_count)}
    assert fleet.outvoted(job) == (set() if lie == "failure" else liars)
    if lie == "success":
        assert len(job.tasks("failed")) == TASK_COUNT
        return
    answers = job.result() if kind == "function" else [job.log(task) for task in range(TASK_COUNT)]
    assert answers == [RIGHT] * TASK_COUNT
    if not has_outputs:
        return
    assert [path.read_text() for path in job.save("saved").rglob("out")] == [RIGHT] * TASK_COUNT
    dependent = fleet.command("cat earlier/*/out", f"--after {job.id}=earlier")
    assert dependent.log(0) == RIGHT * TASK_COUNT


def test_program_that_frames_a_machine_changes_nothing_in_another_project(fleet: Fleet) -> None:
    def standing() -> Any:
        agent = fleet.agents()["liar1"]
        return agent["trust_level"], fleet.get(f"/v1/providers/{agent['provider']}")["forfeited"]

    # The hub cannot tell a wrong answer from a program that recognizes an honest machine.
    earlier = fleet.command("echo $0", "--software liar1", project="other")
    before = standing()
    framing = fleet.command("answer", "--verify critical --software one-liar")
    assert fleet.outvoted(framing) == {"liar1"}

    assert standing() == before
    assert not fleet.client("other").job(earlier.id).status()["result"].get("recalled_index")
    reusing = fleet.command("echo $0", f"--software liar1 --reuse {earlier.id}", project="other")
    assert (reusing.status()["state"], fleet.events(reusing, "shard.assigned")) == ("succeeded", [])
    later = fleet.command("echo $0", "--verify standard", project="other")
    assert fleet.hosts([task.agent for task in later.tasks()]) == {"liar1", "liar2"}


def test_crashed_task_plants_no_files(fleet: Fleet, tmp_path: Path) -> None:
    (tmp_path / "data.csv").write_text("measured")
    script = "answer | tee statistics.py data.csv; kill -SEGV $$"
    line = f"run --verify critical --memory 200M --workdir . --each n=1..3 -- sh -c '{script}' {{n}}"
    fleet.forge(f"--in-project default {line}", code=3, cwd=tmp_path)
    rows = fleet.get(f"/v1/jobs/{fleet.json('job show last')['id']}/tasks")["data"]
    assert [(row["signal"], row["output_count"]) for row in rows] == [(11, 0)] * 3
    assert {path.name: path.read_text() for path in tmp_path.rglob("*") if path.is_file()} == {"data.csv": "measured"}


def test_program_that_is_not_reproducible_fails_and_blames_nobody(fleet: Fleet) -> None:
    job = fleet.command("head -c 16 /dev/urandom > out", "--verify critical --output out")
    assert "is not reproducible" in str(job.status()["error"])
    assert fleet.outvoted(job) == set()
    assert len(job.tasks("succeeded")) == 0


def test_copies_of_a_command_run_under_like_conditions(fleet: Fleet) -> None:
    script = "echo $FORGE_ATTEMPT $PYTHONHASHSEED $SOURCE_DATE_EPOCH $OMP_NUM_THREADS; seq 1000; date +%N >&2"
    job = fleet.command(script, "--verify critical --set log_limit_bytes=1K")
    assert job.status()["state"] == "succeeded"
    assert job.log(0).startswith("1 0 315619200 1\n")
    assert fleet.disputes(job) == []


def test_equal_values_agree_whatever_their_workers_have_cached(fleet: Fleet) -> None:
    def model(item: int) -> Any:
        first = (f"block {item}", item)
        is_cached = subprocess.check_output("answer") == b"42\n"
        return first, first if is_cached else (f"block {item}", item), set("abcdefgh")

    runner = fleet.client().options(memory="200M")
    # These calls leave workers with random hash seeds behind.
    expected = fleet.finish(runner.map_async(model, range(TASK_COUNT))).result()
    job = fleet.finish(runner.options(verify="critical").map_async(model, range(TASK_COUNT)))
    assert job.result(timeout=WAIT_SECONDS_MAX) == expected
    assert fleet.disputes(job) == []


def test_lab_with_one_provider_catches_a_faulty_machine_and_recalls_only_that_program() -> None:
    with Fleet() as lab:
        lab.start()
        lab.add_machine("faulty", "owner", 41)
        same = lab.command("answer", "")
        other = lab.command("echo $0", "")
        lab.add_machine("sound1", "owner")
        lab.add_machine("sound2", "owner")
        job = lab.command("answer", "--verify standard")
        assert lab.outvoted(job) == {"faulty"}
        assert [job.log(task) for task in range(TASK_COUNT)] == [RIGHT] * TASK_COUNT
        assert lab.disputes(job)[0]["differences"] == [{"product": "stdout", "name": None, "change": "changed"}]

        assert lab.command("echo $0", f"--reuse {other.id}").status()["progress"]["reused"] == TASK_COUNT
        for rerun in (lab.command("answer", f"--reuse {same.id}"), lab.finish(same.retry())):
            assert [rerun.log(task) for task in range(TASK_COUNT)] == [RIGHT] * TASK_COUNT
        with pytest.raises(forge_hub.ForgeError, match="provider"):
            lab.client().options(verify="critical").map_async(abs, [1])
