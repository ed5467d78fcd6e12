"""Both clients send and save the same files, as the fixtures in `tests/paths` describe.

A case starts with its shell script `setup`. In `sent.json`, a task lists what it has `seen`. In `saved.json`, each of
the `tasks` is a script, the user runs `meanwhile` before saving, and `files` is the folder afterwards. `warned` and
`refused` are parts of a warning and of an error; a case with neither has to be quiet. `private` lists the files that
only their owner may read. `replaced.json` is like `saved.json`, but each of its `runs` is a job of its own, which
declares an `output` and saves it by itself.
"""

import json
import os
import subprocess
import warnings
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster

import forge_hub
from forge_hub.files import _folder

FIXTURES = Path(__file__).parents[2] / "tests/paths"
LIST_FILES = ["find", ".", "(", "!", "-type", "d", "-o", "-empty", ")", "-printf", "%P "]


def cases(name):
    loaded = json.loads((FIXTURES / name).read_text())
    return pytest.mark.parametrize("case", list(loaded.values()), ids=list(loaded))


class Cli:
    def __init__(self, lab):
        self.lab = lab

    def forge(self, *words):
        done = self.lab.run(["forge", *words])
        for line in done.stderr.splitlines():
            if line.startswith("warning"):
                warnings.warn(line, forge_hub.ForgeWarning, stacklevel=1)
        if done.returncode:
            raise forge_hub.ForgeError(done.stderr, "cli")
        return done.stdout.strip()

    def list_files(self, workdir, inputs):
        flags = [f"--input={path}" for path in inputs]
        if workdir:
            flags.append(f"--workdir={workdir}")
        return self.forge("run", *flags, "--", *LIST_FILES)

    def start(self, scripts):
        flags = ["--workdir=.", f"--each=n=0..{len(scripts) - 1}", "--detach", "-o", "id"]
        return self.forge("run", *flags, "--", "sh", "-c", 'shift $FORGE_TASK; eval "$1"', "sh", *scripts)

    def save(self, job):
        self.forge("job", "wait", job)
        self.forge("job", "result", job, "--save=.")

    def run(self, script: str, output: str, workdir: str | None) -> None:
        flags = [f"--workdir={workdir}"] if workdir else []
        self.forge("run", *flags, f"--output={output}", "--", "sh", "-c", script)


class Python:
    def __init__(self, hub):
        self.hub = hub.options(packages=False)

    def list_files(self, workdir, inputs):
        runner = self.hub.options(workdir=workdir, inputs=inputs)
        return runner.submit(subprocess.check_output, LIST_FILES).result().decode()

    def start(self, scripts):
        commands = [["sh", "-c", script] for script in scripts]
        return self.hub.options(workdir=".").map_async(subprocess.check_call, commands)

    def save(self, job):
        job.save(".")

    def run(self, script: str, output: str, workdir: str | None) -> None:
        self.hub.options(workdir=workdir, outputs=output).submit(subprocess.check_call, ["sh", "-c", script]).result()


@pytest.fixture(params=["cli", "python"])
def way(request, lab, case, monkeypatch):
    Path("project").mkdir()
    monkeypatch.chdir("project")
    lab.sh(case.get("setup", ""))
    with forge_hub.Client() as hub:
        yield Cli(lab) if request.param == "cli" else Python(hub)


def describe_folder():
    """Return the contents of each entry. An executable has a `*`, and a command's folder `n-0` is a call's `0`."""
    found = {}
    for path in Path().rglob("*"):
        name = str(path).removeprefix("n-")
        if name in (".forge-backup/CACHEDIR.TAG", ".forge-backup/.gitignore"):
            continue
        if path.is_symlink():
            found[name] = f"-> {path.readlink()}"
        elif path.is_file():
            found[name + "*" * os.access(path, os.X_OK)] = " ".join(path.read_text().split())
        elif not any(path.iterdir()):
            found[name] = "/"
    return found


def private_files() -> list[str]:
    paths = (path for path in Path().rglob("*") if path.is_file() and not path.stat().st_mode & 0o077)
    return sorted(str(path).removeprefix("n-") for path in paths)


def expect(case, action):
    """Return what `action` returns, after checking its warnings or its error."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        if "refused" in case:
            with pytest.raises(forge_hub.ForgeError, match=case["refused"]):
                action()
            return None
        value = action()
    said = [str(each.message) for each in caught if issubclass(each.category, forge_hub.ForgeWarning)]
    if "warned" in case:
        assert any(case["warned"] in line for line in said), said
    else:
        assert not said
    return value


@cases("sent.json")
def test_clients_send_the_same_files(way, case):
    workdir = case.get("workdir", "").replace("$PWD", os.getcwd()) or None
    inputs = [path.replace("$PWD", os.getcwd()) for path in case.get("inputs", [])]
    seen = expect(case, lambda: sorted(way.list_files(workdir, inputs).split()))
    assert seen == case.get("seen")


@cases("saved.json")
def test_clients_save_the_same_files(way, case, lab):
    def run():
        job = way.start(case["tasks"])
        lab.sh(case.get("meanwhile", ""))
        way.save(job)

    expect(case, run)
    assert describe_folder() == case["files"]
    assert private_files() == case.get("private", [])


@cases("replaced.json")
def test_clients_keep_the_same_files(way: Cli | Python, case: dict[str, Any], lab: Cluster) -> None:
    def run() -> None:
        for script in case["runs"]:
            way.run(script, case["output"], case.get("workdir"))
            lab.sh(case.get("after_each", ""))

    expect(case, run)
    assert describe_folder() == case["files"]
    assert private_files() == case.get("private", [])


def test_clients_know_each_others_outputs_and_send_no_backup(lab: Cluster) -> None:
    Path("out").write_text("mine")
    with forge_hub.Client() as hub:
        with pytest.warns(forge_hub.ForgeWarning, match=r"\.forge-backup/out\.~1~"):
            Python(hub).run("echo 1 > out", "out", None)
        Cli(lab).run("echo 2 > out", "out", None)
        Python(hub).run("echo 3 > out", "out", None)
        assert [way.list_files(".", []).split() for way in (Cli(lab), Python(hub))] == [["out"], ["out"]]
    assert describe_folder() == {"out": "3", ".forge-backup/out.~1~": "mine"}


def test_retry_of_a_command_replaces_partial_files_unless_they_were_edited(lab, monkeypatch):
    Path("project").mkdir()
    monkeypatch.chdir("project")
    with forge_hub.Client() as hub:
        job = hub.options(workdir=".").run(["sh", "-c", "echo $FORGE_JOB | tee out edited; false"])
        with pytest.raises(forge_hub.JobFailedError):
            job.result()
        Path("edited").write_text("mine")
        retry = job.retry()
        with pytest.warns(forge_hub.ForgeWarning, match="edited"), pytest.raises(forge_hub.JobFailedError):
            retry.result()
    assert Path("out").read_text().strip() == retry.id
    assert Path("edited").read_text() == "mine"


@pytest.mark.parametrize("client", ["cli", "python"])
def test_declared_output_replaces_its_earlier_version_but_no_other_unsent_file(lab, monkeypatch, client):
    Path("project").mkdir()
    monkeypatch.chdir("project")
    lab.sh("mkdir out; printf 'out\\nnotes\\n.notes.csv' > .forgeignore; echo old | tee out/a notes .notes.csv")
    command = ["sh", "-c", "mkdir out; echo new | tee out/a notes .notes.csv b.csv"]
    with forge_hub.Client() as hub, pytest.warns(forge_hub.ForgeWarning, match="notes"):
        if client == "cli":
            Cli(lab).forge("run", "--workdir=.", "--output=out", "--output=*.csv", "--", *command)
        else:
            hub.options(workdir=".", outputs=["out", "*.csv"]).run(command).result()
    assert [Path(name).read_text() for name in ("out/a", "notes", ".notes.csv")] == ["new\n", "old\n", "old\n"]
    assert Path(".forge-backup/out/a.~1~").read_text() == "old\n"


def test_folder_that_is_deleted_while_its_parent_is_read_is_left_out(tmp_path):
    (tmp_path / "scratch").mkdir()
    (tmp_path / "settings").touch()

    def delete_scratch(path):
        if path.name == "settings":
            (tmp_path / "scratch").rmdir()

    assert list(_folder.walk(tmp_path, delete_scratch).files) == ["settings"]
