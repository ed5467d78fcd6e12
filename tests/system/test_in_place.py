"""Jobs that run in their submitter's own folder: what they see, who may run them, and that they start only once."""

import json
import os
import re
import shutil
import sys
from pathlib import Path

import pytest
from cluster import FORGE, Cluster, wait_until

import forge_hub


@pytest.fixture
def team(tmp_path, monkeypatch):
    """A team's hub without agents, in a folder that sandboxed tasks can write to."""
    with Cluster() as cluster:
        cluster.start_team()
        folder = cluster.folder / "disk/study"
        folder.mkdir(parents=True)
        for path in (folder, folder.parent):
            path.chmod(0o777)
        monkeypatch.chdir(folder)
        yield cluster


def colleague(cluster, name="ben", options=""):
    """Return the variables of a second user."""
    variables = {"FORGE_CONFIG_DIR": str(cluster.folder / name)}
    cluster.run(["sh", "-c", cluster.forge(f"invite {name} {options}")], variables, check=True)
    return variables


def test_task_has_the_folder_and_the_environment_but_the_agents_gpus(lab):
    script = "greet; echo $RATE $OMP_NUM_THREADS $PWD [$SLURM_NTASKS$FORGE_AGENT_TOKEN$CUDA_VISIBLE_DEVICES] > ../out"
    said = lab.sh(f"""
        mkdir study; ln -s study link; cd link; umask 027
        greet() {{ echo 'hello {{x}}'; }}; export -f greet
        export RATE=0.5 OMP_NUM_THREADS=64 SLURM_NTASKS=9 FORGE_AGENT_TOKEN=fa_x CUDA_VISIBLE_DEVICES=3
        forge run --in-place -- bash -c '{script}' 2>&1""")
    assert said == "hello {x}\n"
    assert Path("out").read_text() == f"0.5 64 {Path.cwd()}/link []\n"
    assert Path("out").stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize(
    ("exported", "expected"),
    [("", "1 - 1 1"), ("OMP_NUM_THREADS=3", "3 - 1 1"), ("OPENBLAS_NUM_THREADS=5 JULIA_NUM_THREADS=7", "1 5 7 1")],
)
def test_exported_thread_counts_are_kept_and_others_are_the_reserved_cpus(lab, exported, expected):
    """OpenBLAS follows `OMP_NUM_THREADS` only if its own variable is not set."""
    Path("counts.sh").write_text("echo $OMP_NUM_THREADS ${OPENBLAS_NUM_THREADS:--} $JULIA_NUM_THREADS $FORGE_CPUS")
    unset = "unset OMP_NUM_THREADS OPENBLAS_NUM_THREADS JULIA_NUM_THREADS"
    assert lab.sh(f"{unset}; {exported} forge run --in-place -- sh counts.sh 2>&1") == f"{expected}\n"


def test_sweep_is_reused_like_one_on_a_volume_and_can_be_retried(lab):
    line = "forge run --in-place --each 'f=@*.in' {} -- sh -c 'echo {{f}} >> runs; test -s {{f}}'"
    lab.sh("echo 1 > a.in; touch b.in; " + line.format(""), code=3)
    lab.sh("echo 1 > b.in; cd /; forge job retry last --failed")
    assert "changes to the folder" in lab.sh(line.format("--reuse last"), code=2)
    lab.sh("echo 1 > c.in; " + line.format("--reuse last --set assume_unchanged"))
    assert sorted(Path("runs").read_text().split()) == ["a.in", "b.in", "b.in", "c.in"]


@pytest.mark.parametrize("option", ["--verify standard", "--set speculate", "--checkpoint state", "--volume data"])
def test_option_that_needs_a_copy_is_refused(lab, option):
    assert "in place" in lab.sh(f"forge run --detach --in-place {option} -- true", code=2)


def test_calls_run_in_place_with_this_interpreter(lab, monkeypatch):
    def work(number):
        Path(f"out{number}").write_text(Path("data").read_text())
        return os.getpid(), sys.executable, os.environ["RATE"], os.environ["OMP_NUM_THREADS"]

    monkeypatch.setenv("RATE", "0.5")
    with forge_hub.Client() as client:
        hub = client.options(in_place=True)
        failed = hub.submit(work, 0)
        with pytest.raises(FileNotFoundError):
            failed.result()
        Path("data").write_text("rows")
        assert failed.retry().result()[1:] == (sys.executable, "0.5", "1")
        assert len({hub.submit(work, number).result() for number in range(1, 6)}) <= 2, "workers stay warm"
        with hub.executor() as pool:
            assert {value[2] for value in pool.map(work, range(6, 30))} == {"0.5"}
        hub.run("cp {f} out30", each={"f": [Path("data")]}).result()
    assert [Path(f"out{number}").read_text() for number in range(31)] == ["rows"] * 31


def test_lookalike_folder_is_never_used(team):
    team.forge("run --in-place --detach --allow-wait -- touch ran")
    folder = Path.cwd()
    shutil.copytree(folder.rename(folder.with_name("original")), folder)
    team.add_agent(options="--in-place")
    team.forge("job wait last", code=3)
    assert "it is a copy" in team.forge("job show last")
    assert not list(folder.parent.glob("*/ran"))


def test_administrator_cannot_become_the_owner_of_an_agent(team):
    team.add_agent("bens", "--in-place", variables=colleague(team))
    carl = colleague(team, "carl", "--admin")
    team.forge("key revoke ben --yes", variables=carl)
    assert "only an operator" in team.run([FORGE, "invite", "ben", "--again"], carl).stderr
    team.forge("invite ben --again")


def test_agent_serves_only_its_own_key_and_those_that_it_creates_or_approves(team):
    """Carl accepts Ben's invitation himself, passes on a second one, and keeps his key after he has been removed."""
    carl = colleague(team, "carl", "--admin")

    def join(folder, name, inviter):
        variables = {"FORGE_CONFIG_DIR": str(team.folder / folder)}
        team.run(["sh", "-c", team.forge(f"invite {name}", variables=inviter)], variables, check=True)
        return variables

    kept = join("kept", "ben", carl)
    [kept_key] = team.json("user list self", variables=kept)["keys"]
    ben = join("ben", "self", kept)
    team.forge("user remove carl --yes")
    early = team.json("run --in-place --detach --allow-wait -- touch early", variables=kept)["id"]
    team.add_agent("bens", "--in-place", variables=ben)

    approval = f"forge key approve {kept_key}"
    assert approval in team.run([FORGE, "run", "--in-place", "--", "touch", "late"], kept).stderr
    assert "cannot approve itself" in team.run([FORGE, "key", "approve", kept_key], kept).stderr
    derived = join("derived", "self", kept)
    assert "forge key approve" in team.run([FORGE, "run", "--in-place", "--", "touch", "late"], derived).stderr
    team.forge("run --in-place -- touch own", variables=ben)
    laptop = join("laptop", "self", ben)
    team.stop("bens")
    team.resume("bens")
    team.forge("run --in-place --allow-wait -- touch laptop", variables=laptop)
    assert approval in team.forge(f"explain {early}", variables=ben)
    assert sorted(path.name for path in Path().glob("[!.]*")) == ["laptop", "own"]

    team.forge(f"key approve {kept_key}", variables=ben)
    team.forge(f"job wait {early}")
    assert Path("early").exists()


def test_environment_goes_only_to_own_agents_and_named_providers(team):
    me = team.json("user list self")["id"]
    ben = colleague(team)
    volume = f"--volume disk={Path.cwd().parent}:rw"
    team.add_agent("bens", "--in-place", variables=ben)
    assert "--workdir ." in team.sh("forge sbatch --wrap true", code=2)
    team.add_agent("impostor", f"--pool-user {me} {volume}")
    assert "--allow-provider team" in team.sh("forge sbatch --wrap true", code=2)

    job = team.json("run --in-place --detach --allow-wait -- sh -c 'echo $RATE > out'", variables={"RATE": "0.5"})
    own = team.json(f"job show {job['id']}")["request"]
    packed = own["spec"]["env"]["SUBMIT_ENVIRONMENT"]
    assert len(packed) > 100
    for line in ("job show", "job events", "job result", "job retry", "job reproduce"):
        done = team.run([FORGE, *line.split(), job["id"], "-o", "json"], ben)
        assert packed not in done.stdout + done.stderr
    Path("stolen.json").write_text(json.dumps(own))
    forged = "import forge_hub, json; forge_hub.Client().request('POST', '/v1/jobs', json.load(open('stolen.json')))"
    assert f"only {me} decides" in team.run([sys.executable, "-c", forged], ben).stderr
    assert not Path("out").exists()

    team.stop("impostor")
    team.forge("provider create centre")
    team.forge("project set default --allow-provider centre")
    team.add_agent("centres", volume, invitation="--provider centre")
    team.forge("user set self --allow-provider centre")
    team.forge(f"job wait {job['id']}")
    assert Path("out").read_text() == "0.5\n"
    team.forge(f"run --in-place -- cat {team.folder}/n1/admin.key", code=1)
    assert "no agent is yours" in team.sh("mkdir ../../disk2; cd ../../disk2; forge sbatch --wrap true", code=2)


@pytest.mark.parametrize("fault", ["lost", "restarted", "rebooted", "stopped"])
def test_task_that_has_started_is_not_repeated(team, fault):
    team.add_agent("first", "--in-place --drain-timeout 3s")
    team.forge("run --in-place --detach -- sh -c 'echo started >> runs; sleep 100'")
    wait_until(Path("runs").exists)
    team.add_agent("second", "--in-place")
    (team.stop if fault == "stopped" else team.kill)("first")
    if fault == "rebooted":
        (team.folder / "first/running").unlink()
    if fault in ("restarted", "rebooted"):
        team.resume("first")
    team.forge("job wait last", code=3)
    assert "not repeated" in team.forge("job show last")
    assert Path("runs").read_text() == "started\n"


def test_task_survives_a_restart_of_the_hub(team):
    team.add_agent(options="--in-place")
    team.forge("run --in-place --detach -- sh -c 'echo started >> runs; until [ -e go ]; do sleep 0.1; done'")
    wait_until(Path("runs").exists)
    team.kill("n1")
    team.serve("n1", "hub start --data n1")
    Path("go").touch()
    team.forge("job wait last")
    assert Path("runs").read_text() == "started\n"


def test_broken_machine_does_not_drain_a_queue_of_single_jobs(team):
    team.add_agent("sound", "--in-place", cpus=1)
    jobs = team.sh("for n in $(seq 30); do forge sbatch --wrap 'until [ -e go ]; do sleep 0.1; done'; done")
    team.add_agent("broken", "--in-place --launcher false", cpus=1)
    wait_until(lambda: "Tasks keep failing on" in team.forge("explain last"))
    Path("go").touch()
    codes = [team.run([FORGE, "job", "wait", job]).returncode for job in re.findall(r"\d+", jobs)]
    assert 3 <= codes.count(3) <= 7, codes
