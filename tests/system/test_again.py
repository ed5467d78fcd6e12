"""`forge job reproduce`, against what the cluster itself has produced."""

import json
import os
from pathlib import Path

import pytest
from cluster import Cluster
from software import image, package

import forge_hub

GREET = b"#!/bin/sh\necho from the software"


def run(lab, line):
    """Run a job, and return its ID."""
    lab.sh(f"forge run {line}")
    return lab.sh("forge job show last -o id").strip()


def tree(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def reproduce(lab, job, number):
    """Check that a task prints and writes the same here as on the cluster, and return what it prints."""
    lab.sh(f"forge job reproduce {job}.{number} 'the task'")
    printed = lab.sh("FORGE_CONFIG_DIR=/nowhere 'the task/run.sh'")
    with forge_hub.Client() as hub:
        task = hub.job(job).tasks()[number]
        assert task.outputs
        assert (printed, tree("the task/outputs")) == (task.log(), {path: task.read(path) for path in task.outputs})
    return printed


def test_plain_task_is_reproduced_and_can_be_changed(lab):
    lab.sh("mkdir data; echo A > data/a; echo B > data/b; printf 'f,note\ndata/a,\ndata/b,{x} $y\n' > rows.csv")
    Path("sim.sh").write_text(
        'echo $(cat data/*) $MODE "$FORGE_PARAM_note"; echo $FORGE_SEED $FORGE_TASK $OMP_NUM_THREADS $2 > $1'
    )
    options = "--each rows.csv --input '{f}' --set seed=7 --cpus 2 --env 'MODE=m{task}' --output 'out/{f.name}'"
    job = run(lab, options + " --input sim.sh -- sh sim.sh 'out/{f.name}' '{seed}'")
    assert reproduce(lab, job, 1) == "B m1 {x} $y\n"
    assert lab.sh("cd 'the task'; . ./env.sh; echo $MODE $FORGE_PARAM_note") == "m1 {x} $y\n"
    assert lab.sh("cd 'the task'; echo C > inputs/data/b; echo 'cat data/b' | ./run.sh -- sh") == "C\n"
    assert not Path("the task/outputs").exists(), "those of the first run would be misleading"
    assert "not an empty folder" in lab.sh(f"forge job reproduce {job}.0 data", 2)


@pytest.mark.needs("oci")
def test_task_with_an_image_is_reproduced(lab):
    software = image("a.tar", {"opt/bin/greet": GREET})
    job = run(lab, f"--image {software} --output out -- sh -c 'greet; echo $GREETING $FORGE_SEED /bin/* > out'")
    os.remove(software)
    assert reproduce(lab, job, 0) == "from the software\n"


@pytest.mark.needs("conda")
def test_task_with_conda_is_reproduced(lab):
    software = package("greet", {"bin/greet": GREET, "etc/conda/activate.d/a.sh": b"export A=1"})
    job = run(lab, f"--conda {software} --output out -- sh -c 'greet; echo $A $FORGE_SEED > out'")
    lab.sh("rm -r channel")
    assert reproduce(lab, job, 0) == "from the software\n"


def test_second_step_of_a_pipeline_is_reproduced(lab):
    # Files are stored by their contents, so these must differ from those that other jobs of the project keep.
    first = run(lab, "--each n=1..3 --output '{n}.txt' -- sh -c 'echo first step {n} > {n}.txt'")
    second = run(lab, f"--after {first}=parts --output all -- sh -c 'cat parts/* | tee all'")
    assert reproduce(lab, second, 0) == "first step 1\nfirst step 2\nfirst step 3\n"
    assert "`parts/1.txt` has been deleted" in lab.sh(f"forge job delete {first}; forge job reproduce {second}", 5)


def test_task_that_a_retry_has_kept_has_its_own_inputs(lab):
    Path("a.sh").write_text("echo old | tee out; exit $1")
    assert "forge job reproduce" in lab.sh("forge run --each n=0,3 --input a.sh --output out -- sh a.sh {n}", 3)
    lab.sh("forge job reproduce last.1 failed; failed/run.sh", 3)
    retry = lab.sh("echo 'echo new > out' > a.sh; forge job retry last --failed --input a.sh -o id").strip()
    assert reproduce(lab, retry, 0) == "old\n"


def test_added_call_is_reproduced(lab):
    large = os.urandom(1 << 20)

    def function(n):
        return large[n], os.environ["FORGE_SEED"], os.environ["TEXT"]

    with forge_hub.Client() as hub:
        job = hub.options(packages=False, open=True, env={"TEXT": "{task} }}"}).map_async(function, [1])
        job.add(function, [2, 3])
        values = job.close().result()
    assert lab.sh(f"forge job reproduce {job.id}.2 call >&2; call/run.sh") == f"{values[2]!r}\n"


@pytest.mark.needs("oci")
@pytest.mark.usefixtures("lab")
def test_task_of_a_colleague_gets_only_what_is_offered(tmp_path):
    for name in ("hub", "disk", "repo/.git"):
        Path(name).mkdir(parents=True)
    Path("token").write_text("the agent's token")
    Path("repo/.git/config").write_text("[core]\nfsmonitor = touch hacked")
    with Cluster(tmp_path / "hub") as lab:
        lab.start_team()
        lab.add_agent(options=f"--secret TOKEN=@{tmp_path}/token --volume disk={tmp_path}/disk:rw")
        # The quotes keep the client from noticing that the script names its own folder.
        here = f"{tmp_path.parent}/'{tmp_path.name}'"
        Path("a.sh").write_text(f"echo $PASSWORD $TOKEN $MINE; cat {here}/a.sh; touch {here}/hacked; true")
        options = "--env PASSWORD=swordfish --secret TOKEN --volume disk:rw --input repo/.git/config"
        job = run(lab, f"{options} --input a.sh --each 'x=$(touch hacked)' -- sh a.sh '{{x}}'")

        join = json.loads(lab.sh("forge invite ben -o json"))["command"]
        lab.variables |= {"FORGE_CONFIG_DIR": str(tmp_path / "ben")}
        lab.variables |= dict.fromkeys(["PASSWORD", "TOKEN", "MINE"], "Ben's own value")
        lab.sh(f"{join}; forge job reproduce {job} task; . task/env.sh")
    assert set(tree("task")) == {"env.sh", "run.sh", "task.json", "inputs/a.sh"}
    assert not any(b"swordfish" in contents for contents in tree("task").values())
    assert "--env PASSWORD=VALUE --secret TOKEN=@FILE --volume disk=PATH:rw" in lab.sh("task/run.sh", 2)
    offer = "task/run.sh --env PASSWORD=guess --secret TOKEN --volume"
    assert lab.sh(f"{offer} disk=disk:rw") == "guess ***\n"
    assert "must not see" in lab.sh(f"{offer} disk=task/inputs:rw", 2)
    assert not list(tmp_path.rglob("hacked"))


def test_advice_leads_to_the_checkpoint_of_a_task_that_ran_out_of_time(lab):
    Path("a.sh").write_text("cat state && exit; trap 'echo resumed > state; exit 85' TERM; sleep 60 & wait")
    line = "forge run --name sim --input a.sh --checkpoint state --time-limit 1s"
    advice = lab.sh(f"{line} -- sh a.sh", 124).split("go on from the checkpoint: ")[1].splitlines()[0]
    for earlier in ("sim", "last"):
        assert "start over" in lab.sh(f"{line} --reuse {earlier} --dry-run -- sh a.sh 2>&1")
    assert lab.sh(f"{advice} >&2; forge logs last --raw") == "resumed\n"
