"""The files of functions: the user's own with `local()`, and `inputs` and `outputs` on a cluster."""

from __future__ import annotations

import ctypes
import glob
import importlib
import json
import os
import subprocess
from pathlib import Path

import numpy
import pytest
from cluster import FORGE

from forge_hub import CallError, Client, ConflictError, ForgeError, ForgeWarning, InvalidRequestError, PythonJob
from forge_hub.files import _saving

pytestmark = pytest.mark.filterwarnings("error::forge_hub.ForgeWarning")


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("data/empty").mkdir(parents=True)
    for name, size in {"a": 0, "b": 2, "c": 1_500_000}.items():
        Path(f"data/{name}.txt").write_text(name * size)


def test_local_calls_follow_this_process(host: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def look() -> object:
        return os.getcwd(), os.getuid(), *map(os.getenv, ["MODE", "HOME", "TMPDIR", "PATH"])

    assert host.submit(look).result() == look()
    monkeypatch.chdir("data")
    monkeypatch.setenv("MODE", "late")
    assert host.submit(look).result() == look()
    assert host.options(env={"MODE": "own"}).map(os.getenv, ["MODE"]) == ["own"]


def test_local_module_stays_in_place_and_an_edit_arrives(host: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(os.getcwd())

    def read() -> object:
        import in_place

        return in_place.__file__, in_place.RATE

    for rate in (1, 22):
        Path("in_place.py").write_text(f"RATE = {rate}")
        importlib.invalidate_caches()
        assert host.submit(read).result() == (os.path.abspath("in_place.py"), rate)


def test_local_calls_change_their_files_in_place(host: Client) -> None:
    host.options(inputs="data", outputs="moved/*").map(os.rename, ["data/b.txt"], ["moved/b.txt"])
    assert glob.glob("*/b.txt") == ["moved/b.txt"]


def test_inputs_arrive_and_each_call_has_its_own_outputs(hub: Client) -> None:
    def double(name: str) -> object:
        Path(f"data/{name}.out").write_text(2 * Path(f"data/{name}.txt").read_text())
        return glob.glob("data/*.out"), os.listdir("data/empty")

    job = hub.options(inputs="data", outputs="data/*.out").map_async(double, "abc")
    assert job.result() == [([f"data/{name}.out"], []) for name in "abc"]
    assert [os.path.getsize(f"data/{name}.out") for name in "abc"] == [0, 4, 3_000_000]
    assert (job.save("saved") / "1/data/b.out").read_text() == "bbbb"
    Path("saved/1/data/b.out").write_text("mine")
    with pytest.raises(ConflictError, match="different contents"):
        job.save("saved")
    with pytest.raises(InvalidRequestError, match="both an input and an output"):
        hub.options(inputs="data", outputs="data/*.out").map(double, "a")


def test_absolute_path_of_an_input_leads_to_it(hub: Client) -> None:
    path = Path("data/b.txt").absolute()
    assert hub.options(inputs="data/b.txt").map(Path.read_text, [path]) == [path.read_text()]


def test_small_outputs_are_downloaded_together(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(_saving._blobs, "_get")
    hub.options(outputs="out/*").map(
        lambda count: [Path(f"out/{n}").write_text(str(n) * n) for n in range(count)], [200]
    )
    assert all(Path(f"out/{n}").read_text() == str(n) * n for n in range(200))


def test_call_gets_only_the_files_that_it_selects(hub: Client) -> None:
    paths = sorted(Path("data").glob("*.txt"))

    def look(path: Path) -> tuple[list[str], list[str], str]:
        readable = [name for name in glob.glob("data/*.txt") if os.access(name, os.R_OK)]
        return sorted(os.listdir("data")), readable, path.read_text()

    values = hub.options(inputs=lambda path: path).map(look, paths)
    assert values == [(sorted(os.listdir("data")), [str(path)], path.read_text()) for path in paths]


def test_selector_gets_the_keywords_that_it_accepts(hub: Client) -> None:
    def read(name: str, folder: str, times: int) -> str:
        return Path(folder, name).read_text() * times

    runner = hub.options(inputs=lambda name, folder: Path(folder, name))
    assert runner.map(read, ["b.txt"], folder="data", times=2) == ["bbbb"]
    assert runner.submit(read, "b.txt", folder="data", times=2).result() == "bbbb"
    with runner.executor(1) as pool:
        assert pool.submit(read, "b.txt", folder="data", times=2).result() == "bbbb"


def test_calls_added_to_an_attached_job_get_its_inputs(hub: Client) -> None:
    job = hub.options(open=True, inputs="data").map_async(os.path.getsize, ["data/a.txt"])
    Path("data/b.txt").unlink()
    attached = hub.job(job.id)
    assert isinstance(attached, PythonJob)
    attached.add(os.path.getsize, ["data/b.txt", "data/c.txt"])
    assert job.close().result() == [0, 2, 1_500_000]


def test_input_in_a_sibling_folder_is_found(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("notebooks").mkdir()
    monkeypatch.chdir("notebooks")
    runner = hub.options(inputs="../data")
    assert runner.submit(lambda folder: (folder / "b.txt").read_text(), Path("../data")).result() == "bb"


def test_output_that_is_left_open_is_reported(hub: Client) -> None:
    def write() -> None:
        Path("out/closed.txt").touch()
        os.open("out/open.txt", os.O_CREAT | os.O_WRONLY)

    log = hub.options(outputs="out/*").submit(write).wait().log(0, stream="stderr")
    assert "`out/open.txt` is still open" in log
    assert "closed.txt" not in log


def test_future_is_done_once_its_files_are_here(hub: Client) -> None:
    def write(name: str) -> None:
        os.mkdir("out")
        Path("out", name).write_text(name)
        Path("out", f"{name}.link").symlink_to(name)

    with pytest.warns(ForgeWarning, match="later calls may not see"), hub.options(outputs="out").executor(1) as pool:
        for name in "xy":
            pool.submit(write, name).result()
            assert Path("out", f"{name}.link").read_text() == name


def test_output_that_is_missing_or_leads_outside_fails_its_call(hub: Client) -> None:
    errors = hub.options(outputs="out", return_exceptions=True).map(
        lambda to: to and os.symlink(to, "out"), ["", "/etc/passwd"]
    )
    assert [error.code for error in errors if isinstance(error, CallError)] == ["missing_output", "unsafe_output"]
    with pytest.raises(InvalidRequestError, match="no file matches the input `nothing"):
        hub.options(inputs="nothing/*").map(abs, [1])
    Path("data/empty/planted").symlink_to("../..")
    for entry in (
        {"path": "../a", "type": "folder"},
        {"path": "empty/planted/a", "type": "folder"},
        {"path": "a", "type": "link", "target": ".git"},
    ):
        with pytest.raises((ForgeError, ForgeWarning), match=r"cannot save|not saved"):
            _saving.save(hub._transport, Path("data"), [(entry["path"], entry | {"digest": None})])


def test_files_that_do_not_travel_are_reported(hub: Client) -> None:
    job = hub.submit(lambda: Path("lost.csv").touch()).wait()
    assert hub.request("GET", f"/v1/jobs/{job.id}/tasks/0")["discarded"]["names"] == ["lost.csv"]
    access = {**os.environ, "FORGE_URL": hub.url, "FORGE_KEY": hub.key}
    assert "`lost.csv`" in subprocess.check_output([FORGE, "job", "show", job.id], env=access, text=True)
    with pytest.warns(ForgeWarning, match="several calls wrote `same`"):
        hub.options(outputs="same").map(Path("same").write_text, "xyz")
    assert [Path(path).read_text() for path in ("same", "0/same", "1/same", "2/same")] == list("zxyz")
    hub.options(outputs=Path("equal").absolute()).map(Path("equal").write_text, "xx")
    assert glob.glob("**/equal", recursive=True) == ["equal"]


def test_file_that_was_not_sent_is_listed_and_cannot_be_opened(hub: Client) -> None:
    assert sorted(hub.submit(glob.glob, "data/*").result()) == sorted(glob.glob("data/*"))
    with pytest.raises(PermissionError, match=r"inputs=\['data/b.txt'\]"):
        hub.submit(Path.read_text, Path("data/b.txt")).result()
    assert hub.submit(lambda: ctypes.CDLL(None).open(b"data/b.txt", os.O_RDONLY)).result() == -1
    with pytest.raises(subprocess.CalledProcessError) as raised:
        hub.submit(subprocess.check_call, ["cat", "data/b.txt"]).result()
    assert "inputs=" in raised.value.__notes__[-1]


def test_result_of_a_built_in_kind_is_saved_without_the_program(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORGE", "missing")
    folder = (job := hub.kinds.blas([[2.0]], [[3.0]])).save("product")
    assert numpy.load(folder / "C.npy") == 6 and "C" in json.loads((folder / f"{job.id}.json").read_text())


def test_environment_variable_that_calls_lack_is_named(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def cutoff() -> str:
        return os.environ.get("CUTOFF", "0.5")

    assert hub.submit(cutoff).result() == "0.5"
    monkeypatch.setenv("CUTOFF", "0.9")
    assert hub.options(env={"CUTOFF": "0.9"}).submit(cutoff).result() == cutoff()
    with pytest.raises(KeyError) as raised:
        hub.submit(lambda: os.environ["CUTOFF"]).result()
    assert "`CUTOFF` is set here" in raised.value.__notes__[-1]


def test_file_in_the_workers_home_is_named(hub: Client) -> None:
    # The variable keeps other tests off this worker.
    runner = hub.options(env={"TEST": "home"})
    runner.submit(lambda: (Path.home() / ".history").touch()).result()
    with pytest.warns(UserWarning, match="discarded: `~/model.bin`"):
        runner.submit(lambda: (Path.home() / "model.bin").touch()).result()
