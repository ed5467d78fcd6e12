"""Every way to start a job honours `workdir`. `test_paths.py` has the rules for what travels and comes back."""

from __future__ import annotations

import glob
import os
from pathlib import Path

import joblib
import pytest

from forge_hub import Client

pytestmark = pytest.mark.filterwarnings("error::forge_hub.ForgeWarning")


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("work").mkdir()
    Path("work/rate").write_text("1")


@pytest.mark.parametrize("kind", ["hub", "host"])
def test_each_job_continues_from_the_files_of_the_last(kind: str, request: pytest.FixtureRequest) -> None:
    runner = request.getfixturevalue(kind).options(workdir="work")
    runner.map(os.system, ["printf 2 >>rate"])
    runner.submit(os.system, "printf 3 >>rate").wait()
    with joblib.parallel_config("forge", client=runner), joblib.Parallel(2) as parallel:
        for expected in ("1234", "12345"):
            parallel([joblib.delayed(os.system)(f"printf {expected[-1]} >>rate")])
            assert Path("work/rate").read_text() == expected
    runner.run("sh -c 'printf 6 >>rate'").result()
    assert Path("work/rate").read_text() == "123456"


def test_calls_of_a_worker_share_its_copy(hub: Client) -> None:
    def write_or_read(path: Path) -> str:
        if path.name == "new":
            path.write_text("x")
        return Path("new").read_text()

    runner = hub.options(workdir="work", max_concurrency=1)
    assert runner.map(write_or_read, [Path("work/new").absolute(), Path("other")]) == ["x", "x"]
    assert sorted(os.listdir("work")) == ["new", "rate"]


def test_whatever_returns_values_before_its_files_is_refused(hub: Client) -> None:
    runner = hub.options(workdir="work")
    for start in (runner.executor, runner.pool):
        with pytest.raises(TypeError, match="`inputs` and `outputs`"):
            start()
    with joblib.parallel_config("forge", client=runner), pytest.raises(TypeError, match="`inputs` and `outputs`"):
        joblib.Parallel(2, return_as="generator")([joblib.delayed(abs)(1)])


def test_local_future_is_done_once_its_files_are_here(host: Client) -> None:
    with host.options(workdir="work").executor(1) as pool:
        pool.submit(os.system, "printf 2 >>rate").result()
        assert Path("work/rate").read_text() == "12"


def test_ignored_folder_is_absent_unless_it_is_an_input(hub: Client) -> None:
    os.renames("work/rate", "work/data/rate")
    Path("work/.forgeignore").write_text("data")
    runner = hub.options(workdir="work")
    assert runner.map(glob.glob, ["data/*"]) == [[]]
    assert runner.options(inputs="work/data").map(glob.glob, ["data/*"]) == [["data/rate"]]


def test_retry_gets_the_folder_as_it_is_now(hub: Client) -> None:
    job = hub.options(workdir="work").submit(os.rename, "late", "result").wait()
    Path("work/late").write_text("x")
    job.retry().result()
    assert Path("work/result").read_text() == "x"
