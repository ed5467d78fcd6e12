"""Receipts, from every client to a reviewer who has only the cluster's certificate."""

from __future__ import annotations

import base64
import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cluster import ROOT, Cluster, wait_until

import forge_hub


def stated(cluster: Cluster, file: str | Path) -> Any:
    """Return what a genuine receipt states, apart from when it was issued."""
    receipt = cluster.json(f"audit receipt {file}")
    return {name: value for name, value in receipt.items() if not name.startswith("issued_")}


def review(cluster: Cluster, options: str) -> subprocess.CompletedProcess[str]:
    """Run `forge audit receipt` as somebody without a context or a hub."""
    variables = {"FORGE_CONFIG_DIR": str(Path("nobody").absolute())}
    return cluster.run(["forge", "audit", "receipt", "-o", "table", *options.split()], variables)


WRITE = "mkdir -p out/deep; echo $0 > out/deep/x.txt; echo same > out/y.txt; ln -s y.txt out/link"


@pytest.mark.parametrize(
    "submit",
    [
        f"run --each n=1..3 --output out -- sh -c '{WRITE}' '{{n}}'",
        f"run --each n=1..3 --workdir . -- sh -c '{WRITE}' '{{n}}'",
        "submit blas A=@a.npy B=@a.npy",
    ],
    ids=["outputs", "working directory", "built-in kind"],
)
def test_receipt_describes_exactly_the_saved_folder(lab: Cluster, submit: str) -> None:
    np.save("a.npy", np.arange(9.0).reshape(3, 3))
    verb, options = submit.split(" ", 1)
    job = lab.forge(f"{verb} --detach -o id {options}")
    lab.sh(f"forge job wait {job}; forge job result {job} --save saved; forge job receipt {job} saved/receipt.json")
    check = f"saved/receipt.json --ca {lab.ca} --outputs"
    assert "identical to saved" in review(lab, f"{check} saved").stdout

    files = (path.relative_to("saved") for path in Path("saved").rglob("*") if path.is_file() and not path.is_symlink())
    file = max(path for path in files if path.name != "receipt.json")
    for change in f"echo >> {file}", f"rm {file}", f"mv {file} other", "touch extra":
        shutil.rmtree("changed", ignore_errors=True)
        lab.sh(f"cp -a saved changed; cd changed; rm receipt.json; {change}")
        done = review(lab, f"{check} changed")
        assert (done.returncode, "does not hold the job's outputs" in done.stderr) == (9, True), (change, done)


def test_altered_receipt_is_rejected_here_and_by_a_public_library(lab: Cluster) -> None:
    lab.sh("mkdir sent; echo 42 > sent/x; cd sent; PIN=4711 forge run --input x --env PIN -- cat x")
    genuine = forge_hub.Client().job("last").save_receipt()
    envelope = json.loads(genuine.read_text())
    statement = base64.b64decode(envelope["payload"])
    assert b"4711" not in json.dumps(json.loads(statement)["predicate"]["job"]["request"]["spec"]["env"]).encode()
    assert b"env_values" not in statement
    assert b'"cat"' in statement
    envelope["payload"] = base64.b64encode(statement.replace(b'"cat"', b'"tac"')).decode()
    Path("altered.json").write_text(json.dumps(envelope))
    with Cluster() as other:
        other.start_team()
        shutil.copy(other.ca, "other.pem")

    script = [sys.executable, str(ROOT / "hub/examples/check_receipt.py")]
    assert json.loads(lab.run([*script, str(genuine), lab.ca]).stdout) == lab.json(f"audit receipt {genuine}")
    assert review(lab, f"{genuine} --ca {lab.ca} --inputs sent").returncode == 0
    for file, ca in ("altered.json", lab.ca), (str(genuine), "other.pem"):
        assert lab.run([*script, file, ca]).stderr == "the signature is invalid\n"
        assert review(lab, f"{file} --ca {ca}").returncode == 9
    assert "--ca ca.pem" in review(lab, str(genuine)).stderr


def test_retry_with_other_inputs_cannot_pass_them_off_as_those_of_its_reused_tasks(lab: Cluster) -> None:
    lab.sh("mkdir sent; cd sent; echo 'echo 0.99 > x; [ $1 = 1 ]' > sim.sh")
    lab.sh("cd sent; forge run --each n=1,2 --input sim.sh --output x --save ../first -- sh sim.sh {n}", code=3)
    lab.sh("cd sent; echo 'echo 0.10 > x' > sim.sh; forge job retry last --failed --input sim.sh")
    assert "builds on tasks of" in lab.sh("forge job receipt last retry.json 2>&1")
    done = review(lab, f"retry.json --ca {lab.ca} --inputs sent")
    assert (done.returncode, "builds on tasks of" in done.stderr) == (9, True), done


def test_check_says_what_the_receipt_does_not_cover(lab: Cluster) -> None:
    def warnings(job: str) -> str:
        lab.forge(f"job receipt {job} receipt.json")
        done = review(lab, f"receipt.json --ca {lab.ca}")
        assert done.returncode == 0
        return done.stderr

    plain = lab.forge("run -o id --each n=1 --output x -- sh -c 'echo {n} > x'")
    assert warnings(plain) == ""
    assert "variables" in warnings(lab.forge("run -o id --each n=1 --env A=1 -- true"))
    assert f"the files of {plain}" in warnings(lab.forge(f"run -o id --each n=1 --after {plain}=earlier -- true"))
    Path("empty").mkdir()
    assert review(lab, f"receipt.json --ca {lab.ca} --inputs empty").returncode == 9


def test_check_says_that_the_submitter_has_chosen_the_verifiers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with Cluster() as team:
        team.start_team()
        for name in ("chosen1", "chosen2"):
            team.add_agent(name, "--software chosen")
        job = team.forge("run -o id --each n=1 --verify standard --software chosen --stdout x -- echo {n}")
        team.forge(f"job receipt {job} receipt.json")
        done = review(team, f"receipt.json --ca {team.ca}")
    assert done.returncode == 0
    assert "no second provider" in done.stderr and "software=chosen" in done.stderr


def test_open_job_has_a_receipt_only_at_its_end_which_covers_its_additions(lab: Cluster) -> None:
    with forge_hub.Client() as hub:
        hub._pins_packages = False
        with hub.executor() as executor:
            assert [executor.submit(abs, -number).result() for number in range(3)] == [0, 1, 2]
            job = hub.job("last")
            with pytest.raises(forge_hub.ConflictError, match="only once it has finished"):
                job.save_receipt()
        receipt = stated(lab, job.wait().save_receipt())["job"]
    assert (receipt["total"], receipt["added"]) == (3, 2)
    assert receipt["request"]["spec"]["function"].startswith("blake3:")
    assert receipt["additions"].startswith("blake3:")


def test_receipts_outlast_a_failover_a_replaced_node_retirement_and_pruning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with Cluster() as cluster:
        cluster.start(3, settings="[testing]\nsegment_events = 64\n")
        cluster.add_agent()
        job = cluster.forge("run --detach -o id --each n=1..3 --output x -- sh -c 'echo $0 > x' '{n}'")
        cluster.sh(f"forge job wait {job}; forge job receipt {job} job.json; forge provider receipt owner owner.json")
        expected = stated(cluster, "job.json")

        def check(exports: str = "") -> None:
            cluster.sh(f"forge job receipt {job} again.json; rm -f rest.forge; forge audit export rest.forge")
            assert stated(cluster, "again.json") == expected
            for receipt in "job.json", "owner.json":
                cluster.sh(f"forge audit verify {exports} rest.forge --receipt {receipt}")

        leader = cluster.leader()
        cluster.kill(leader)
        check()

        cluster.forge(f"cluster remove {leader}")
        del cluster.urls[leader]
        cluster.add_node("n4", settings="[testing]\nsegment_events = 64\n")
        cluster.wait_until_healthy()
        cluster.variables["FORGE_URL"] = cluster.urls["n4"]
        check()

        # The second job retires in the batch that finishes it.
        cluster.forge("cluster set --retire-after 0s")
        cluster.sh("for _ in $(seq 20); do forge job wait $(forge submit null shards=2 -o id); done")
        cluster.forge("job receipt last null.json")
        check()
        cluster.forge("audit verify rest.forge --receipt null.json")

        def is_pruned() -> bool:
            cluster.run(["forge", "audit", "prune", "--older-than", "0s", "--export", "old", "--yes"])
            return cluster.run(["forge", "audit", "events", str(expected["log"]["index"])]).returncode != 0

        wait_until(is_pruned, "the job's events to be pruned")
        check("old/*.forge")
        assert "earlier exports" in cluster.forge("audit verify rest.forge --receipt job.json", code=9)
        # A later receipt is in that export, but says nothing about the snapshot at its start.
        cluster.sh("forge run -- true; forge job receipt last later.json; forge audit export later.forge")
        assert "cannot confirm the snapshot" in cluster.forge("audit verify later.forge --receipt later.json", code=9)
        cluster.sh("forge audit verify old/*.forge later.forge --receipt later.json")


def test_job_that_a_restore_has_lost_fails_the_audit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with Cluster() as cluster:
        cluster.start()
        cluster.add_agent()
        cluster.sh("forge run -- true; forge job receipt last kept.json; forge backup create backup")
        cluster.sh("forge run -- true; forge job receipt last lost.json")
        cluster.kill_all()
        cluster.forge(f"backup restore backup --data {cluster.folder}/restored --listen 127.0.0.1:0")
        cluster.urls.clear()
        cluster.start_node("restored")
        cluster.sh("forge audit export all.forge; forge audit verify all.forge --receipt kept.json")
        assert "which the log lacks" in cluster.forge("audit verify all.forge --receipt lost.json", code=9)
