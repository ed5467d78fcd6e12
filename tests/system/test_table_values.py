"""The table of a job's tasks shows what was given and what was printed."""

from __future__ import annotations

import csv
import io
import math
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import Cluster

from forge_hub import Client

PRINT = """printf '{"value": %s, "padding": "%0*d"}\\n' "$1" "$2" 0\n"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("lab")) as cluster:
        cluster.start_team()
        cluster.add_agent()
        Path(cluster.folder, "print.sh").write_text(PRINT)
        yield cluster


def table(lab: Cluster, options: str, arguments: str) -> tuple[str, list[dict[str, str]]]:
    job = lab.forge(f"run --detach -o id --input print.sh {options} -- sh print.sh {arguments}", cwd=lab.folder)
    lab.forge(f"job wait {job}")
    return job, list(csv.DictReader(io.StringIO(lab.forge(f"job result {job} -o csv"))))


def test_numbers_beyond_json_keep_their_spelling_and_sort_as_numbers(lab: Cluster) -> None:
    values = ["Infinity", "1.5", "-Infinity", "1180591620717411303425", "NaN"]
    job, rows = table(lab, f"--each x={','.join(values)}", "{x} 1")
    assert [row["value"] for row in rows] == values
    assert [task["task"] for task in lab.get(f"/v1/jobs/{job}/tasks?sort=fields.value")["data"]] == [2, 1, 3, 0, 4]


def test_long_line_is_shown_whole_or_marked_as_omitted(lab: Cluster) -> None:
    _, rows = table(lab, "--each n=100,5000,60000,70000,200000", "7 {n}")
    assert [(row["value"], len(row["padding"])) for row in rows[:3]] == [("7", 100), ("7", 5000), ("7", 60000)]
    assert [row["fields_omitted"] for row in rows[2:]] == ["", *["the last line exceeds 64 KiB"] * 2]


def test_returned_numbers_are_shown_exactly(lab: Cluster) -> None:
    key = lab.json("key create tests --project default")["key"]
    with Client(lab.urls["n1"], key, lab.ca) as hub:
        hub._pins_packages = False
        job = hub.map_async(lambda value: value, [math.inf, {"loss": -math.inf}, 2**70 + 1]).wait()
        fields = [task.fields for task in job.tasks()]
    assert fields == [{"result": math.inf}, {"loss": -math.inf}, {"result": str(2**70 + 1)}]
