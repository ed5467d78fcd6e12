"""`forge sbatch`, compared with the files that the scripts in `tests/slurm` have left on real Slurm."""

from __future__ import annotations

import json
import runpy
from pathlib import Path

import pytest
from cluster import FORGE, Cluster

SLURM = Path(__file__).resolve().parents[3] / "tests/slurm"
RECORDER = runpy.run_path(str(SLURM / "record.py"))
RECORDED = json.loads((SLURM / "recorded.json").read_text())
REFUSED = "mpi.sbatch"


@pytest.mark.parametrize("script", sorted(path.name for path in SLURM.glob("scripts/*") if path.name != REFUSED))
def test_script_leaves_the_same_files_as_on_slurm(lab: Cluster, tmp_path: Path, script: str) -> None:
    RECORDER["prepare"](script, tmp_path)
    done = lab.run([FORGE, "sbatch", script], timeout=120)
    assert (done.returncode == 0) == RECORDED[script]["succeeded"], done.stderr
    assert "warning" not in done.stderr

    # The array's ID is a small number, so it is told from others by where the scripts put it. A task's is longer.
    job = lab.json("job show last")["id"].removeprefix("j")
    job_id = rf"{job}\d{{4}}|(?<=[-_]){job}(?=_\d\.)|(?<=\(){job}(?=\))"
    assert RECORDER["changes"](tmp_path, job_id) == RECORDED[script]["files"]


def test_script_with_several_processes_is_refused(lab: Cluster, tmp_path: Path) -> None:
    RECORDER["prepare"](REFUSED, tmp_path)
    assert "`--ntasks=4` is not supported" in lab.sh(f"forge sbatch {REFUSED}", code=2)


def test_command_line_has_slurms_options_then_arguments_then_ours(lab: Cluster) -> None:
    Path("job.sh").write_text('#!/bin/sh\n#SBATCH -a 1-9 -p long --requeue -o "$x %a"\necho "$@" $TREE\n')
    said = lab.sh("forge sbatch --array=4 job.sh -v '{index}' -- --env TREE=oak 2>&1")
    assert "no effect here: --partition, --requeue\n" in said
    assert {path.name: path.read_text() for path in Path().glob("$x*")} == {"$x 4": "-v {index} oak\n"}


def test_failure_of_a_script_outside_the_folder_shows_its_log(lab: Cluster) -> None:
    Path("job.sh").write_text("#!/bin/sh\nsrun -n 2 true || exit 7\n")
    assert "srun: -n is not supported" in lab.sh("mkdir work; cd work; forge sbatch ../job.sh", code=7)
    (log,) = Path("work").iterdir()
    assert log.match("slurm-*.out")


def test_plain_run_says_that_the_index_is_not_set(lab: Cluster) -> None:
    Path("job.sh").write_text("#!/bin/sh\n#SBATCH --array=1-3\n")
    run = "forge run --dry-run --each i=1..3 --input job.sh"
    assert "SLURM_ARRAY_TASK_ID are not set; use `forge sbatch job.sh`" in lab.sh(f"{run} -- sh job.sh 2>&1")
    assert "warning" not in lab.sh(f"{run} --env SLURM_ARRAY_TASK_ID={{i}} -- sh job.sh 2>&1")
    assert "warning" not in lab.sh(f"{run} -- true 2>&1")
