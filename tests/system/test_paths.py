"""Both clients send and save the same files, as the fixtures in `tests/paths` describe.

A case starts with its shell script `setup`. In `sent.json`, a task lists what it has `seen`. In `saved.json`, each of
the `tasks` is a script, the user runs `meanwhile` before saving, and `files` is the folder afterwards. `warned` and
`refused` are parts of a warning and of an error; a case with neither has to be quiet.
"""

import json
import os
import subprocess
import warnings
from pathlib import Path

import pytest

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
        if path.is_symlink():
            found[name] = f"-> {path.readlink()}"
        elif path.is_file():
            found[name + "*" * os.access(path, os.X_OK)] = " ".join(path.read_text().split())
        elif not any(path.iterdir()):
            found[name] = "/"
    return found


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


def test_folder_that_is_deleted_while_its_parent_is_read_is_left_out(tmp_path):
    (tmp_path / "scratch").mkdir()
    (tmp_path / "settings").touch()

    def delete_scratch(path):
        if path.name == "settings":
            (tmp_path / "scratch").rmdir()

    assert list(_folder.walk(tmp_path, delete_scratch).files) == ["settings"]
