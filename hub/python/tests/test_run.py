"""`hub.run`."""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster import Cluster

import forge_hub


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_grid_becomes_a_table(hub: forge_hub.Client) -> None:
    pytest.importorskip("pandas")
    Path("sim.sh").write_text('echo "{\\"double\\": $(($1 * 2)), \\"state\\": \\"$UNIT\\"}"')
    each = {"id": ["007", "008"], "rate": 0.5, "n": range(1, 6, 4)}
    table = hub.options(env={"UNIT": "<m>"}, time_limit=90.5).run("sh sim.sh {n}", each=each, inputs="sim.sh").result()
    frame = table.to_pandas()
    assert frame.iloc[:, :6].to_dict("list") == {
        "id": ["007", "007", "008", "008"],
        "rate": [0.5] * 4,
        "n": [1, 5, 1, 5],
        "double": [2, 10, 2, 10],
        "fields.state": ["<m>"] * 4,
        "state": ["succeeded"] * 4,
    }
    assert "&lt;m&gt;" in table._repr_html_()


def test_values_arrive_exactly(hub: forge_hub.Client) -> None:
    values = ["", "a,b;c", '"q"', "1..3", "@x", "two\nlines", " é ", "{task}"]
    tasks = hub.run(["printf", "%s", "{v}"], each={"v": values}).result()
    assert [task.log() for task in tasks] == values


def test_rows_come_from_dicts_or_a_dataframe(hub: forge_hub.Client) -> None:
    pandas = pytest.importorskip("pandas")
    rows = [{"a": 1, "b": 0.1}, {"a": None, "b": 2.0}, {"a": 3, "b": 1e-30}]
    expected = [{"a": "1", "b": "0.1"}, {"a": "", "b": "2.0"}, {"a": "3", "b": "1e-30"}]
    for each in (rows, pandas.DataFrame(rows).astype({"a": "Int64"}).set_index("a")):
        assert [task.params for task in hub.run("true", each=each).result()] == expected


def test_each_task_gets_its_file_and_returns_one(hub: forge_hub.Client, tmp_path: Path) -> None:
    for name in "ab":
        Path(f"{name}.txt").write_text(name)
    command = ["sh", "-c", 'cat *.txt > "$1"', "sh", "{text.stem}.out"]
    job = hub.run(command, each={"text": sorted(tmp_path.glob("*.txt"))}, outputs="{text.stem}.out")
    assert [task.read(task.outputs[0]) for task in hub.job(job.id).result()] == [b"a", b"b"]
    assert (job.save("results") / "b.out").read_text() == "b"


def test_failure_is_explained_and_only_failed_tasks_are_retried(hub: forge_hub.Client) -> None:
    script = '[ "$1" = 0 ] || { echo "no luck with $1" >&2; exit 3; }'
    job = hub.run(["sh", "-c", script, "sh", "{n}"], each={"n": range(3)})
    with pytest.raises(forge_hub.JobFailedError, match=r"(?s)task 1 and 1 more: .*3.*no luck with 1"):
        job.result()
    assert [(task.state, task.exit_code) for task in job.tasks()] == [("succeeded", 0), ("failed", 3), ("failed", 3)]
    with pytest.raises(forge_hub.JobFailedError):
        job.save("partial")
    assert not Path("partial").exists()
    with pytest.warns(forge_hub.ForgeWarning, match="no files were saved"):
        job.save("partial", partial=True)
    assert job.retry(time_limit="5m", memory="300M").wait().status()["progress"]["reused"] == 1


def test_table_of_a_job_that_is_not_whole_has_to_be_asked_for(hub: forge_hub.Client) -> None:
    pytest.importorskip("pandas")
    failed = hub.run(["sh", "-c", "exit {n}"], each={"n": range(2)}).wait()
    with pytest.raises(forge_hub.JobFailedError, match="partial=True"):
        failed.tasks().to_pandas()
    for frame in (failed.tasks().to_pandas(partial=True), failed.result(partial=True).to_pandas()):
        assert list(frame["state"]) == ["succeeded", "failed"]
    assert len(failed.tasks("succeeded").to_pandas()) == 1
    with pytest.raises(forge_hub.JobFailedError):
        failed.result()

    unfinished = hub.options(open=True).run(["sleep", "600"])
    unfinished.tasks().to_pandas()
    with pytest.raises(forge_hub.ConflictError, match="incomplete"):
        unfinished.close().tasks().to_pandas()
    unfinished.cancel()
    with pytest.raises(forge_hub.JobCancelledError):
        unfinished.save("cancelled")


def test_failure_quotes_stderr_without_terminal_escapes(hub: forge_hub.Client) -> None:
    with pytest.raises(forge_hub.JobFailedError, match="  red") as raised:
        hub.run(["sh", "-c", r"printf '\033[31mred\033]52;c;aGk=\007' >&2; exit 1"]).result()
    assert str(raised.value).replace("\n", "").isprintable()


def test_options_reach_the_hub(hub: forge_hub.Client) -> None:
    first = hub.options(set={"log_limit_bytes": 100}).run("seq 1000")
    job = hub.options(after=first, labels={"k": "a=b"}, cpus=2, memory="300M", network=True, retries=1, gpu=0).run(
        "true"
    )
    request = job.wait().status()["request"]
    assert (request["labels"], request["after"][0]["job"]) == ({"k": "a=b"}, first.id)
    assert (request["requirements"]["cpus"], request["requirements"]["memory_bytes"]) == (2, 300_000_000)
    assert (request["spec"]["network"], request["spec"]["retries"]) == (True, 1)
    assert "\n[3,793 bytes omitted]\n" in first.log()


def test_share_of_a_gpu_reaches_the_hub(hub: forge_hub.Client) -> None:
    job = hub.options(gpu=0.25, allow_wait=True).run("true")
    job.cancel()
    assert job.status()["request"]["requirements"]["gpu"] == "any:0.25"
    with pytest.raises(forge_hub.InvalidRequestError, match=r"0\.125"):
        hub.options(gpu=0.3).run("true")


def test_mistakes_are_rejected_before_anything_runs(hub: forge_hub.Client) -> None:
    with pytest.raises(forge_hub.InvalidRequestError, match="rate") as raised:
        hub.run("echo {rat}", each={"rate": [1]})
    assert raised.value.code == "unknown_placeholder"
    with pytest.raises(forge_hub.InvalidRequestError, match="row 1"):
        hub.run("true", each=[{"a": 1}, {"b": 1}])
    with pytest.raises(forge_hub.InvalidRequestError, match="row 1 of `each` is empty"):
        hub.run("true", each=[{"a": 1, "b": 2}, {"a": None, "b": ""}])
    with pytest.raises(forge_hub.InvalidRequestError, match="no values"):
        hub.run("true", each={"a": []})


@pytest.mark.filterwarnings("error::forge_hub.ForgeWarning")
def test_scratch_file_causes_no_warning(hub: forge_hub.Client) -> None:
    hub.run(["sh", "-c", "touch $TMPDIR/scratch ~/.scratch result.csv"], outputs="result.csv").result()


@pytest.mark.parametrize(
    ("error", "option"),
    [
        ("Temporary failure in name resolution", "network=True"),
        ("CUTOFF: unbound variable", "env="),
        ("No module named 'absent'", "packages="),
        ("a.csv: No such file or directory", "inputs="),
    ],
)
def test_failure_names_the_option_for_what_it_lacked(
    hub: forge_hub.Client, monkeypatch: pytest.MonkeyPatch, error: str, option: str
) -> None:
    monkeypatch.setenv("CUTOFF", "0.9")
    with pytest.raises(forge_hub.JobFailedError) as raised:
        hub.run(["sh", "-c", 'echo "$0" >&2; exit 1', error], each={"n": [1, 2]}).result()
    assert str(raised.value).count(option) == 1


def test_cli_does_not_take_a_module_that_was_sent_for_a_package(lab: Cluster) -> None:
    lab.sh("mkdir -p study/bin study/model; echo 'import model' > study/bin/fit.py; touch study/model/__init__.py")
    assert "`--env PYTHONPATH=.`" in lab.sh("forge run --workdir study -- python3 bin/fit.py", code=1)
    lab.sh("forge run --workdir study --env PYTHONPATH=. -- python3 bin/fit.py")


def test_checkpoint_can_be_downloaded_resumed_and_ignored(hub: forge_hub.Client) -> None:
    job = hub.run(["sh", "-c", "cat state && exit 1; printf $FORGE_JOB > state; exit 85"], checkpoint="state").wait()
    assert (job.save_checkpoints("saved") / "state").read_text() == job.id
    assert job.retry().wait().log() == job.id
    afresh = job.retry(from_start=True).wait()
    assert afresh.log() == afresh.id
