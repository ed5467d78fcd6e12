"""`forge sbatch`, compared with the files that the scripts in `tests/slurm` have left on real Slurm."""

from __future__ import annotations

import json
import runpy
from pathlib import Path

import pytest
from cluster import FORGE, Cluster, wait_until

SLURM = Path(__file__).resolve().parents[2] / "tests/slurm"
RECORDER = runpy.run_path(str(SLURM / "record.py"))
RECORDED = json.loads((SLURM / "recorded.json").read_text())
REFUSED = "mpi.sbatch"


@pytest.mark.parametrize("ours", [[], ["--workdir", "."]], ids=["in place", "copy"])
@pytest.mark.parametrize("script", sorted(path.name for path in SLURM.glob("scripts/*") if path.name != REFUSED))
def test_script_leaves_the_same_files_as_on_slurm(lab: Cluster, tmp_path: Path, script: str, ours: list[str]) -> None:
    RECORDER["prepare"](script, tmp_path)
    done = lab.run([FORGE, "sbatch", "--wait", script, "--", *ours], timeout=120)
    assert (done.returncode == 0) == RECORDED[script]["succeeded"], done.stderr
    assert "warning" not in done.stderr

    # The array's ID is a small number, so it is told from others by where the scripts put it. A task's is longer.
    job = lab.json("job show last")["id"].removeprefix("j")
    job_id = rf"{job}\d{{4}}|(?<=[-_]){job}(?=_\d\.)|(?<=\(){job}(?=\))"
    assert RECORDER["changes"](tmp_path, job_id) == RECORDED[script]["files"]


def test_several_tasks_reserve_cpus_but_srun_starts_only_one(lab: Cluster) -> None:
    Path("job.sh").write_text("#!/bin/bash -l\nsrun -n1 echo $SLURM_NTASKS $SLURM_CPUS_ON_NODE\nsrun true\ntouch on\n")
    lab.sh("forge sbatch -W -n 2 -o log job.sh", code=127)
    assert "2 2\n" in Path("log").read_text()
    assert "srun starts only one process" in Path("log").read_text()
    assert not Path("on").exists()


def test_task_of_an_array_cancels_itself_by_its_own_id(lab: Cluster) -> None:
    script = "[ $SLURM_ARRAY_TASK_ID = 7 ] || { scancel $SLURM_JOB_ID && sleep 100; }"
    lab.sh(f"forge sbatch -W -a 5,7 --wrap '{script}' || true")
    progress = lab.json("job show last")["progress"]
    assert (progress["succeeded"], progress["cancelled"]) == (1, 1)


def test_wrapper_chains_jobs_that_keep_their_script_and_variables(lab: Cluster) -> None:
    lab.sh(r"""
        mkdir sub; export RATE=1
        first=$(forge sbatch --parsable --wrap 'until [ -e go ]; do sleep 0.1; done; exit 5')
        printf '#!/bin/sh\nprintf "%%s\\n" "\351 $RATE $LIST ${SLURM_SUBMIT_DIR#$TOP}" >> order\n' > job.sh
        said=$(forge sbatch -d afterany:$first -D sub --export=ALL,LIST='"a,b"',TOP=$PWD job.sh)
        rm job.sh; RATE=2
        forge sbatch -d afterok:$first --wrap 'touch never'
        touch go
        printf '#!/bin/sh\nsbatch --wait --wrap "echo nested $RATE >> sub/order"' | forge sbatch -Wd afterok:${said##* }
        forge sbatch --wait --export=NONE --wrap 'echo none $RATE >> sub/order'""")
    assert Path("sub/order").read_bytes() == b"\xe9 1 a,b \nnested 2\nnone\n"
    assert not Path("never").exists()
    assert len(list(Path("sub").glob("slurm-*.out"))) == 1


def test_log_is_live_and_printed_ids_cancel(lab: Cluster) -> None:
    script = "trap 'echo bye; exit' TERM; echo epoch $SLURM_ARRAY_TASK_ID >&2; sleep 100 & wait"
    job = lab.forge(f'sbatch --parsable --array 7,9 --wrap "{script}"')
    log = Path(f"slurm-{job}_9.out")
    wait_until(lambda: log.read_text() == "epoch 9\n" and "epoch 9" in lab.forge(f"logs {job}_9"))
    lab.forge(f"cancel {job}_9")
    wait_until(lambda: "bye" in log.read_text() and "bye" in lab.forge(f"logs {job}_9"))
    assert [task["state"] for task in lab.json(f"job result {job} --partial")["data"]] == ["running", "cancelled"]
    lab.forge(f"cancel {job}")


@pytest.mark.parametrize("line", ["module load sim 2> /dev/null", "x=$(spack find)", "source activate sim"])
def test_copy_does_not_go_on_without_its_software_or_variables(lab: Cluster, line: str) -> None:
    Path("job.sh").write_text(f"#!/bin/bash\n{line}\necho $RATE $MODE $HOME > result\n")
    said = lab.sh("RATE=1 MODE=2 forge sbatch --export=MODE job.sh -- --workdir . >&2", code=127)
    assert "`--export=RATE`" in said
    assert "needs a shared disk" in said
    assert not Path("result").exists()


def test_command_line_has_slurms_options_then_arguments_then_ours(lab: Cluster) -> None:
    Path("job.sh").write_text('#!/bin/sh\n#SBATCH -a 1-9 -p long --requeue -o "$x %a"\necho "$@" $TREE\n')
    said = lab.sh("forge sbatch --wait --array=4 job.sh -v '{index}' -- --env TREE=oak 2>&1")
    assert "no effect here: --partition, --requeue\n" in said
    assert {path.name: path.read_text() for path in Path().glob("$x*")} == {"$x 4": "-v {index} oak\n"}


def test_failure_of_a_script_outside_the_folder_shows_its_log(lab: Cluster) -> None:
    Path("job.sh").write_text("#!/bin/sh\necho no data >&2; exit 7\n")
    assert "no data" in lab.sh("mkdir work; cd work; forge sbatch ../job.sh -- --workdir . >&2", code=7)
    (log,) = Path("work").iterdir()
    assert log.match("slurm-*.out")


def test_plain_run_says_that_the_index_is_not_set(lab: Cluster) -> None:
    Path("job.sh").write_text("#!/bin/sh\n#SBATCH --array=1-3\n")
    run = "forge run --dry-run --each i=1..3 --input job.sh"
    assert "SLURM_ARRAY_TASK_ID are not set; use `forge sbatch job.sh`" in lab.sh(f"{run} -- sh job.sh 2>&1")
    assert "warning" not in lab.sh(f"{run} --env SLURM_ARRAY_TASK_ID={{i}} -- sh job.sh 2>&1")
    assert "warning" not in lab.sh(f"{run} -- true 2>&1")
