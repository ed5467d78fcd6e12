"""Whatever features meet, the results equal those of a local run, or the user is told clearly.

The cases cover every pair of `DIMENSIONS`. Only those in the manual's table may end otherwise, with the message
that it gives. The study and each client's script are in `tests/combinations`. FORGE_FULL=1 runs all cases.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import random
import re
import shlex
import shutil
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import covertable
import pytest
from cluster import ROOT, Cluster, free_ports, wait_until
from test_programs import WITHOUT_NAMESPACES

Case = dict[str, str]

FOLDER = ROOT / "tests/combinations"
#: The first value of each is the plainest.
DIMENSIONS = {
    "client": ["run", "sbatch", "map", "executor", "Snakemake"],
    "files": ["inputs and outputs", "working directory", "in place"],
    "verification": ["none", "standard", "critical"],
    "afterwards": ["nothing", "retry", "reuse", "dependent job"],
    "fleet": ["sound", "broken machine", "lost machines", "restarted hub"],
    "isolation": ["namespaces", "no namespaces"],
}
PLAIN = {dimension: values[0] for dimension, values in DIMENSIONS.items()}
SCRIPTS = {
    "run": ["bash", FOLDER / "clients/run.sh"],
    "sbatch": ["bash", FOLDER / "clients/sbatch.sh"],
    "map": [sys.executable, "calls.py", "map"],
    "executor": [sys.executable, "calls.py", "executor"],
    "Snakemake": ["bash", FOLDER / "clients/snakemake.sh"],
}
#: Each agent's provider. The first agent is the broken one, and the first three get lost.
AGENTS = {"a1": "team", "a2": "centre", "a3": "team", "a4": "team", "a5": "centre"}
CASE_SECONDS_MAX = 280


@dataclass
class Limit:
    """A row of the manual's table: cases that may be refused, fail, or warn of another result."""

    #: The values that each dimension may have. Dimensions that are missing may have any.
    values: dict[str, list[str]]
    #: A part of what the user is told.
    message: str
    #: Whether the client may nevertheless exit with 0.
    is_warning: bool

    def applies_to(self, case: Case) -> bool:
        return all(case.get(dimension) in values for dimension, values in self.values.items())

    def cases(self) -> list[Case]:
        return [PLAIN | dict(zip(self.values, row, strict=True)) for row in itertools.product(*self.values.values())]


def read_limits() -> list[Limit]:
    section = (ROOT / "hub/docs/limits.md").read_text().partition("## Combinations")[2].partition("\n## ")[0]
    limits = []
    for row in re.findall(r"(?m)^\| (.+) \|$", section)[1:]:
        combination, outcome, message, _ = row.split(" | ")
        words = combination.lower().replace("unverified", "none")
        named = {name: [value for value in values if value.lower() in words] for name, values in DIMENSIONS.items()}
        message = message.replace("The program's error", "cannot load libfit.so").strip("`")
        limits.append(
            Limit({name: values for name, values in named.items() if values}, message, outcome == "A warning")
        )
    return limits


LIMITS = read_limits()


def is_limited(case: Case) -> bool:
    return any(limit.applies_to(case) for limit in LIMITS)


def generate() -> list[Case]:
    """Cover the pairs with cases that have to succeed, because one that is refused tests none of its other pairs."""
    constraints = [
        {"operator": "fn", "requires": [*limit.values], "evaluate": lambda case, no=limit: not no.applies_to(case)}
        for limit in LIMITS
    ]
    return [*covertable.make(DIMENSIONS, constraints=constraints), *(case for row in LIMITS for case in row.cases())]


CASES = generate()


class Fleet(Cluster):
    """A hub with five agents of two providers, and a study on a disk that they can share."""

    def __init__(self, case: Case) -> None:
        super().__init__()
        self.case = case
        self.study = self.folder / "disk/study"
        (self.port,) = free_ports(1)

    def launcher(self, name: str | None) -> list[str]:
        return WITHOUT_NAMESPACES if name in AGENTS and self.case["isolation"] == "no namespaces" else []

    def set_up(self) -> None:
        write_study(self.study)
        self.start_team()
        self.forge("provider create centre")
        self.forge("project set default --allow-provider centre")
        for provider in set(AGENTS.values()):
            self.forge(f"user set self --allow-provider {provider}")
        for name, provider in AGENTS.items():
            self.add_agent(name, self.agent_options(name), cpus=1, invitation=f"--provider {provider}")
        self.check_isolation()

    def agent_options(self, name: str) -> str:
        options = ["--hostname", name, "--memory", "2GiB"]
        if self.case["files"] == "in place":
            options += ["--volume", f"disk={self.study.parent}:rw"]
        if name == "a1" and self.case["fleet"] == "broken machine":
            # Only verification can catch a machine that succeeds with a wrong result.
            fault = "fails" if self.case["verification"] == "none" else "miscalculates"
            options += ["--launcher", f"env MACHINE_FAULT={fault}"]
        return shlex.join(options)

    def check_isolation(self) -> None:
        software = {name for agent in self.get("/v1/agents")["data"] for name in agent["software"]}
        has_namespaces = bool(software & {"sandbox-full", "sandbox-namespaces"})
        if self.case["isolation"] == "no namespaces":
            assert not has_namespaces
        elif not has_namespaces:
            pytest.skip("this machine lacks namespaces")

    def strike(self) -> None:
        """Cause the case's fault once most machines are at work, and so some of those that get lost."""
        client = self.processes["client"]

        def running_count() -> int:
            return sum(job["progress"]["running"] for job in self.get("/v1/jobs")["data"])

        wait_until(lambda: running_count() >= 3 or client.poll() is not None, "tasks to start")
        assert client.poll() is None, f"the client has ended before the fault: {self.log('client')}"
        if self.case["fleet"] == "lost machines":
            for name in list(AGENTS)[:3]:
                os.killpg(self.processes[name].pid, signal.SIGKILL)
        else:
            self.kill("n1")
            self.resume("n1")

    def run_client(self) -> int:
        command = ["env", "-C", self.study, *SCRIPTS[self.case["client"]]]
        self.spawn("client", command, variables_of(self.case))
        if self.case["fleet"] in ("lost machines", "restarted hub"):
            self.strike()
        try:
            return self.processes["client"].wait(CASE_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            pytest.fail(f"the client hangs: {self.log('client')}\n{self.forge('explain last')}")

    def check_features_were_used(self) -> None:
        """Make sure that a case has not passed because it missed what it is about."""
        if self.case["fleet"] == "broken machine":
            broken = self.get("/v1/agents")["data"][0]["id"]
            assignments = self.get("/v1/events?type=shard.assigned")["data"]
            assert broken in {event["data"]["agent"] for event in assignments}, "the broken machine was idle"
        if self.case["afterwards"] == "reuse" and self.case["client"] in ("run", "sbatch"):
            assert "8 of 8 reused" in self.forge("explain last")


def variables_of(case: Case) -> dict[str, str]:
    return {name.upper(): value for name, value in case.items()} | {"PYTHONDONTWRITEBYTECODE": "1"}


def write_study(folder: Path) -> None:
    """Create a repository whose data has a small file, a large one, and one that Git ignores."""
    shutil.copytree(FOLDER / "study", folder, ignore=shutil.ignore_patterns("__pycache__"))
    (folder / "data/raw").mkdir(parents=True)
    (folder / "data/small.csv").write_text("1,2,3\n")
    (folder / "data/raw/large.bin").write_bytes(random.Random(1).randbytes(3 << 20))
    (folder / "data/ignored.csv").write_text("4,5,6\n")
    (folder / ".gitignore").write_text("ignored.csv\n")
    (folder / "rate").write_text("0.03\n")
    (folder / "failing").write_text("none\n")
    subprocess.run(["git", "init", "--quiet", folder], check=True)
    # Under root, tasks in place run as another user.
    (folder / "out").mkdir()
    for path in (folder.parent, folder, folder / "out"):
        path.chmod(0o777)


def contents(folder: Path) -> dict[str, str]:
    """Return the digest of each file, except for the hidden ones in which tools keep their records."""
    names = [str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()]
    return {name: hashlib.sha256((folder / name).read_bytes()).hexdigest() for name in names if name[0] != "."}


def check(case: Case, local_folder: Path, planted_omission: str | None = None) -> None:
    """Run a case locally and on a fleet, and compare."""
    write_study(local_folder)
    local = ["bash", FOLDER / "clients/local.sh"]
    subprocess.run(local, cwd=local_folder, env=os.environ | variables_of(case), check=True, capture_output=True)
    with Fleet(case) as fleet:
        fleet.set_up()
        if planted_omission:
            (fleet.study / ".forgeignore").write_text(planted_omission)
        code = fleet.run_client()
        told = fleet.log("client") + (fleet.folder / "client.out").read_text()
        allowed = [limit for limit in LIMITS if limit.applies_to(case) and (code != 0 or limit.is_warning)]
        if not any(limit.message in told for limit in allowed):
            assert code == 0, told
            assert contents(fleet.study) == contents(local_folder), f"silently wrong: {told}"
            fleet.check_features_were_used()


def name_of(case: Case) -> str:
    return "+".join(case[dimension].replace(" ", "-") for dimension in DIMENSIONS)


def test_every_pair_is_in_a_case_that_must_succeed_or_is_in_the_manual() -> None:
    def pairs(cases: list[Case]) -> set[frozenset[tuple[str, str]]]:
        return {frozenset(pair) for case in cases for pair in itertools.combinations(case.items(), 2)}

    every_case = [dict(zip(DIMENSIONS, row, strict=True)) for row in itertools.product(*DIMENSIONS.values())]
    assert pairs(CASES) == pairs(every_case)
    required = [case for case in every_case if not is_limited(case)]
    assert pairs([case for case in CASES if not is_limited(case)]) == pairs(required)


@pytest.mark.parametrize("case", CASES if os.environ.get("FORGE_FULL") == "1" else [PLAIN], ids=name_of)
def test_results_equal_the_local_ones_or_the_user_is_told(case: Case, tmp_path: Path) -> None:
    check(case, tmp_path / "study")


def test_silent_omission_of_a_file_is_caught(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="silently wrong"):
        check(PLAIN | {"files": "working directory"}, tmp_path / "study", planted_omission="data/ignored.csv")
