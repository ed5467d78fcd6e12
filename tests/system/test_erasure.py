"""Deleting a job erases its data: none of it is in the log, and members no longer see the messages that quote it."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import Cluster, wait_until

import forge_hub

TRACKS = """track,node,dt_h,lat,lon,vmax_kn,pcen_mb,penv_mb,rmax_nm
AL04,0,6,25.4,-77.5,145,922,1012,0
AL04,1,6,25.4,-79.3,125,930,1012,0
AL04,2,6,25.6,-81.2,120,937,1012,0
"""
LOSSES = "submit cat_model tracks=@tracks.csv exposure=@exposure.csv years=30 members=20 group_by=insured"


def markers(data: bytes) -> set[str]:
    """Return the markers in some bytes, also if they are in hex or base64."""
    parts = [data]
    parts += [bytes.fromhex(text.decode()) for text in re.findall(rb"(?:[0-9a-f]{2}){8,}", data)]
    encoded = re.findall(rb"[A-Za-z0-9+/]{24,}", b" ".join(parts))
    parts += [base64.b64decode(text[: len(text) // 4 * 4]) for text in encoded]
    return {name.decode() for name in re.findall(rb"MARK-([a-z]+)", b" ".join(parts))}


def markers_below(folder: Path) -> set[str]:
    found = set()
    for path in folder.rglob("*"):
        try:
            found |= {name.decode() for name in re.findall(rb"MARK-([a-z]+)", path.read_bytes())}
        except OSError:
            continue
    return found


@pytest.fixture
def team(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path) as lab:
        lab.start_team()
        lab.add_agent()
        lab.make_current()
        yield lab


def delete_jobs(team: Cluster) -> None:
    for job in team.forge("jobs -o id").split():
        team.forge(f"job delete {job} --yes")


def test_nothing_of_a_deleted_job_is_in_an_export_or_on_a_node(team: Cluster) -> None:
    def fail(name):
        raise KeyError(name)

    constant = "MARK-closure"
    with forge_hub.Client() as hub:
        job = hub.submit(lambda name: {"diagnosis": name.replace("argument", "value"), "c": constant}, "MARK-argument")
        assert job.result()["diagnosis"] == "MARK-value"
        assert markers(team.forge(f"job result {job.id} -o csv").encode()) == {"argument", "value", "closure"}
        job = hub.submit(fail, "MARK-exception")
        with pytest.raises(KeyError):
            job.result()
        [task] = team.get(f"/v1/jobs/{job.id}/tasks")["data"]
        assert task["detail"] == "raised KeyError: 'MARK-exception'"
        with hub.executor() as pool:
            for _ in range(2):
                assert pool.submit(print, "MARK-added").result() is None

    (team.folder / "in.json").write_text('{"patient": "MARK-input"}\n')
    (team.folder / "rows.csv").write_text("name\nMARK-row\n")
    script = """'echo "$1" > out.txt; cat in.json' sh {name}"""
    team.sh(f"forge run --each rows.csv --input in.json --output out.txt -- sh -c {script}")
    (team.folder / "tracks.csv").write_text(TRACKS)
    (team.folder / "exposure.csv").write_text("insured,lat,lon,value\nMARK-insured,25.77,-80.19,62000000\n")
    team.forge(LOSSES)
    stored = {"closure", "argument", "value", "exception", "added", "input", "row", "insured"}
    assert markers_below(team.folder / "n1") == stored

    team.sh("forge audit export before.forge; forge audit verify before.forge")
    delete_jobs(team)
    team.sh("forge audit export after.forge; forge audit verify after.forge")
    assert markers((team.folder / "after.forge").read_bytes()) == set()
    team.forge("audit export log.json -o ndjson")
    assert markers((team.folder / "log.json").read_bytes()) == set()
    wait_until(lambda: not markers_below(team.folder / "n1"), "the erasure", seconds=90)


def test_member_sees_no_error_message_of_a_deleted_job(team: Cluster) -> None:
    ben = {"FORGE_CONFIG_DIR": str(team.folder / "ben")}
    team.run(["sh", "-c", team.forge("invite ben")], ben, check=True)
    (team.folder / "tracks.csv").write_text(TRACKS)
    rows = "".join(f"house {number},25.77,-80.19,1000\n" for number in range(50_000))
    (team.folder / "exposure.csv").write_text(f"insured,lat,lon,value\n{rows}villa,MARK-cell,-80.19,1000\n")
    team.forge(LOSSES, code=3)
    [job] = team.forge("jobs -o id").split()
    index = team.get("/v1/events?order=desc")["as_of_index"]

    def seen_by_ben():
        lines = ["audit events -o json", f"jobs --at {index} -o json"]
        return [markers(team.forge(line, variables=ben).encode()) for line in lines]

    assert seen_by_ben() == [{"cell"}, {"cell"}]
    delete_jobs(team)
    assert seen_by_ben() == [set(), set()]
    assert "not found" in team.run(["forge", "job", "show", job, "--at", str(index)], ben).stderr
