"""What lasts on an agent: a user's `~/.cache`, and workers whose project has only gained data files."""

import os
import sys
from pathlib import Path

import pytest
from cluster import Cluster, wait_until
from test_programs import team  # noqa: F401

import forge_hub

SCRIPT = """
import functools, glob, os, sys, warnings
from pathlib import Path
import forge_hub

@functools.cache
def worker():
    return os.urandom(8)

def read():
    paths = glob.glob("**/*.csv", recursive=True)
    return {path: Path(path).read_text() if IS_SENT else os.path.getsize(path) for path in paths}

IS_SENT = True

warnings.simplefilter("error", forge_hub.ForgeWarning)
hub = forge_hub.Client().options(packages=False, **{option: "." for option in sys.argv[1].split()})
IS_SENT = bool(sys.argv[1])
workers = []
for change in sys.argv[2:]:
    if change.startswith("call:"):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            hub.submit(os.system, change[5:]).result()
        continue
    os.system(change)
    name, files = hub.submit(lambda: (worker(), read())).result()
    assert files == read(), change
    print("kept" if name in workers else "new")
    workers = [name]
"""
CHANGES = {
    "mkdir data empty; echo 1 > data/a.csv": "new",
    "echo 2 > top.csv": "kept",
    "echo 3 > data/b.csv; echo 3 > empty/b.csv": "kept",
    "mkdir -p data/deep fresh; echo 4 | tee data/deep/c.csv > fresh/c.csv": "kept",
    "echo 5 > fresh/d.csv; head -c 2000000 /dev/zero > data/large": "kept",
    "echo 66 > data/b.csv": "new",
    "rm top.csv": "new",
    "touch json5.py": "new",
}
APPEND = "-- sh -c 'echo x >> ~/.cache/count; wc -l < ~/.cache/count'"


@pytest.mark.parametrize("team", ["namespaces", "no-namespaces"], indirect=True)
@pytest.mark.parametrize("option", ["", "inputs", "workdir"])
def test_only_new_data_files_keep_a_worker(team, option, tmp_path):  # noqa: F811
    (tmp_path / "main.py").write_text(SCRIPT)
    done = team.run([sys.executable, "main.py", option, *CHANGES], cwd=tmp_path)
    assert (done.stdout.split(), done.stderr) == (list(CHANGES.values()), "")


@pytest.mark.parametrize("options", [{}, {"inputs": "data"}], ids=str)
def test_idle_executor_gets_the_files_as_they_are_now(lab, options):
    Path("main.py").write_text(f"""{SCRIPT.partition("hub = ")[0]}
os.system("mkdir data; touch data/a.csv")
IS_SENT = {bool(options)}
with forge_hub.Client().options(packages=False, **{options}).executor(1) as pool:
    workers = []
    for change in ["echo 1 > data/a.csv", "true", "echo 2 > data/b.csv", "echo 33 > data/a.csv", "rm data/b.csv"]:
        os.system(change)
        name, files = pool.submit(lambda: (worker(), read())).result()
        assert files == read(), change
        print("kept" if name in workers else "new")
        workers = [name]
""")
    done = lab.run([sys.executable, "main.py"])
    assert (done.stdout.split(), done.stderr) == (["new", "kept", "kept", "new", "new"], "")


def test_pool_has_its_outputs_when_a_map_returns_and_so_no_working_directory(lab):
    Path("data").mkdir()
    Path("data/in").touch()
    with forge_hub.Client() as hub:
        with hub.options(packages=False, inputs="data", outputs="data/out*").pool(1) as pool:
            for name in ("data/out1", "data/out2"):
                pool.map(os.system, [f"touch {name}"])
                assert Path(name).exists()
        with pytest.raises(TypeError, match="`outputs`"):
            hub.options(workdir=".").pool()


def test_later_job_sees_nothing_that_calls_have_done_to_added_files(lab):
    Path("main.py").write_text(SCRIPT)
    changes = ["true", "echo good > a.csv", "call:sed -i s/good/bad/ a.csv", "true"]
    changes += ["call:mkdir out; touch out/old.csv", "mkdir out; touch out/new.csv"]
    done = lab.run([sys.executable, "main.py", "inputs", *changes])
    assert (done.stdout.split(), done.stderr) == (["new", "kept", "new", "new"], "")


@pytest.mark.parametrize("team", ["namespaces", "no-namespaces"], indirect=True)
def test_commands_and_calls_share_a_cache(team, tmp_path):  # noqa: F811
    assert [team.forge(f"run {APPEND}", cwd=tmp_path) for _ in range(2)] == ["1", "2"]
    call = "forge_hub.Client().options(packages=False).submit(os.system, 'wc -l < ~/.cache/count').result()"
    assert team.run([sys.executable, "-c", f"import forge_hub, os; {call}"], cwd=tmp_path).stdout == "2\n"


def test_cache_is_private_lasts_and_is_bounded():
    with Cluster() as cluster:
        cluster.start()
        cluster.add_agent(options="--disk 400M")
        assert cluster.forge(f"run {APPEND}") == "1"
        colleague = cluster.json("key create colleague --project default")["key"]
        assert cluster.forge(f"run {APPEND}", variables={"FORGE_KEY": colleague}) == "1"
        cluster.stop("a1")
        cluster.resume("a1")
        assert cluster.forge(f"run {APPEND}") == "2"

        flood = "for n in 1 2 3; do head -c 50M /dev/zero > ~/.cache/$n; done; sleep 600"
        assert "disk" in cluster.sh(f"! forge run -- sh -c '{flood}' 2>&1")
        wait_until(lambda: "evicting a `~/.cache`" in cluster.log("a1"))
        assert cluster.forge(f"run {APPEND}") == "1"
        assert cluster.forge(f"run {APPEND}", variables={"FORGE_KEY": colleague}) == "2"


def test_retry_of_a_colleagues_command_never_counts_as_ones_own(lab):
    colleague = {"FORGE_KEY": lab.json("key create mallory --project default")["key"]}
    lab.forge("run -- sh -c 'echo token > ~/.cache/secret'")
    Path("project").mkdir()
    data = Path("project/data")
    data.write_text("mine")
    script = "ls ~/.cache; echo theirs > data; false"
    original = lab.forge(f"run --detach -o id --workdir project -- sh -c '{script}'", variables=colleague)
    job = original
    for _ in range(2):
        lab.forge(f"job wait {job}", code=3)
        job = lab.forge(f"job retry {job} --detach -o id")
    lab.forge(f"job wait {job}", code=3)
    assert "secret" not in lab.forge(f"logs {job}")

    lab.forge(f"job delete {original} --yes", variables=colleague)
    lab.forge(f"job result {job} --save project", code=3)
    assert data.read_text() == "mine"


def test_verified_tasks_get_an_empty_cache():
    with Cluster() as cluster:
        cluster.start_dev()
        counts = [cluster.forge(f"run {options} {APPEND}") for options in ("", "--verify critical") * 2]
        assert counts == ["1", "1", "2", "1"]


def test_workers_agree_on_hashes(hub):
    with hub.executor(1, max_tasks_per_child=1) as pool:
        assert len(set(pool.map(hash, ["text"] * 3))) == 1


def test_scripts_of_one_user_and_virtual_environment_share_a_build(lab):
    def prefix(modules, variables=None):
        script = f"import forge_hub, sys\ndef call():\n import {modules}\n return sys.prefix\n"
        Path("main.py").write_text(script + "print(forge_hub.Client().submit(call).result())")
        return lab.run([sys.executable, "main.py"], variables, check=True).stdout

    assert prefix("packaging, pathspec") == prefix("pathspec") != prefix("pathspec, urllib3")
    colleague = lab.json("key create colleague --project default")["key"]
    assert prefix("packaging", {"FORGE_KEY": colleague}) != prefix("packaging")
