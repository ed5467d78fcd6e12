"""Where a local run would find a file and a task does not, the user is told once."""

import sys
from pathlib import Path

import pytest

PRELUDE = """
import glob, os, time
from pathlib import Path
import forge_hub

hub = forge_hub.Client().options(packages=False)

def write(name):
    Path("out").mkdir(exist_ok=True)
    Path("out", name).write_text(name)

def names():
    return sorted(glob.glob("out/*"))
"""
FILES = ['workdir="."', 'outputs="out/*"']


def run(lab, script):
    """Return what a script prints, and its warnings."""
    Path("main.py").write_text(PRELUDE + script)
    done = lab.run([sys.executable, "main.py"])
    assert done.returncode == 0, done.stderr
    return done.stdout, [line for line in done.stderr.splitlines() if "ForgeWarning" in line]


@pytest.mark.parametrize("files", FILES)
@pytest.mark.parametrize(
    "second", ["hub.options(after=first.id).submit(names)", "hub.submit(lambda _: names(), first)"]
)
def test_dependent_calls_get_the_files_or_a_warning(lab, files, second):
    script = f"""
first = hub.options({files}).submit(write, "a")
print({second}.result())
first.result()
print({second}.result())"""
    printed, (warning,) = run(lab, script)
    assert printed == "[]\n['out/a']\n"
    assert "do not get the output files of job" in warning


def test_executor_says_once_that_later_calls_miss_the_files_of_earlier_ones(lab):
    script = "with hub.options(outputs='out/*').executor() as pool: [pool.submit(write, n).result() for n in 'abc']"
    _, (warning,) = run(lab, script)
    assert "later calls may not see `out/a`" in warning


def test_existing_outputs_are_reported_unless_they_are_written_again(lab):
    script = "hub.options(outputs='out/*').map(write, {!r})"
    assert run(lab, script.format("ab"))[1] == []
    assert run(lab, script.format("ab"))[1] == []
    (warning,) = run(lab, script.format("c"))[1]
    assert "existing files that match the outputs `out/*` were not sent" in warning


def test_busy_executor_gets_changed_inputs(lab):
    script = """
write("a")
with hub.options(inputs="out").executor(2) as pool:
    slow = pool.submit(time.sleep, 8)
    print(pool.submit(names).result())
    write("b")
    second = pool.submit(names)
    assert not slow.done()
    print(second.result())"""
    assert run(lab, script) == ("['out/a']\n['out/a', 'out/b']\n", [])


def test_busy_executor_refuses_a_call_whose_input_is_gone(lab):
    script = """
write("a")
with hub.options(inputs="out/a").executor(2) as pool:
    slow = pool.submit(time.sleep, 8)
    print(pool.submit(names).result())
    os.remove("out/a")
    error = pool.submit(names).exception()
    assert not slow.done()
    print("out/a" in str(error), slow.result())"""
    assert run(lab, script) == ("['out/a']\nTrue None\n", [])


def test_initializer_that_changes_an_object_with_two_names_is_reported(lab):
    Path("settings.py").write_text("table = None\n")
    script = """
import settings
table = settings.table = {}

def fill():
    table["size"] = len(settings.table)

with hub.executor(1, initializer=fill) as pool:
    print(pool.submit(lambda: table).result())"""
    _, (warning,) = run(lab, script)
    assert "`settings.table`" in warning


@pytest.mark.parametrize(
    "first, second, warning",
    [
        ("--in-place", "--workdir .", "may still change them"),
        ("--in-place", "--input data", "may still change them"),
        ("--output data", "--in-place", "only if you have saved them"),
        ("--workdir .", "--in-place", "only if you have saved them"),
        ("--workdir .", "--workdir .", "to apply them to your files"),
    ],
)
def test_dependent_command_that_gets_the_old_file_is_told(lab, first, second, warning):
    Path("data").write_text("old")
    job = lab.json(f"run --detach {first} -- sh -c 'sleep 2; echo new > data'")["id"]
    assert warning in lab.sh(f"forge run --after {job} {second} -- cat data 2>&1")
