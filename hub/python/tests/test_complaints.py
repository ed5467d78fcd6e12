"""What users of Ray, Dask, joblib and HyperQueue keep reporting, as far as it concerns Python functions."""

from __future__ import annotations

import importlib
import os
import shutil
import signal
import subprocess
import sys
import threading
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, wait_until

import forge_hub
from forge_hub import CallError, Client, InvalidRequestError, LocalClient
from forge_hub.jobs import _output
from forge_hub.project import _environment

REGIONS = ("east", "west")


@dataclass
class Fleet:
    """A hub with a separate agent of one CPU in each of the `REGIONS`."""

    hub: LocalClient
    folder: Path
    agents: dict[str, subprocess.Popen[bytes]]


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with forge_hub.local(cpus=1, isolate=True) as hub, Cluster() as agents:
        wheels = agents.folder / "wheels"
        wheels.mkdir()
        agents.variables.update(FORGE_URL=hub.url, FORGE_KEY=hub.key, UV_OFFLINE="1", UV_FIND_LINKS=str(wheels))
        agents.project = "demo"
        provider = hub.request("GET", "/v1/agents")["data"][0]["provider"]
        for region in REGIONS:
            agents.add_agent(region, f"--region {region}", cpus=1, invitation=f"--provider {provider} --anchor")
        wait_until(lambda: len(hub.request("GET", "/v1/agents", state="ready")["data"]) == 1 + len(REGIONS))
        yield Fleet(hub, agents.folder, agents.processes)


def watch_until(job: forge_hub.Job[Any], capsys: pytest.CaptureFixture[str], text: str) -> str:
    """Wait for a job that never ends until it has shown `text`, cancel it, and return all that it has shown."""
    shown = ""

    def has_appeared() -> bool:
        nonlocal shown
        with pytest.raises(TimeoutError):
            job.result(timeout=0.1)
        shown += "".join(capsys.readouterr())
        return text in shown

    try:
        wait_until(has_appeared)
    finally:
        job.cancel()
    return shown


def test_print_appears_with_its_row_while_the_call_runs(hub: Client, capsys: pytest.CaptureFixture[str]) -> None:
    def call(n: int) -> None:
        if n == 2:
            print("step", n)
            threading.Event().wait()

    assert watch_until(hub.map_async(call, range(3)), capsys, "step") == "[2] step 2\n"


def test_prints_of_quick_calls_appear_without_their_tracebacks(hub: Client, capsys: pytest.CaptureFixture[str]) -> None:
    def call(n: int) -> float:
        os.write(1, b"from C %d" % n)
        print("1%\r100%", file=sys.stderr)
        return 1 / n

    hub.options(return_exceptions=True).map(call, [0, 1])
    shown = capsys.readouterr()
    assert sorted(shown.out.splitlines()) == ["[0] from C 0", "[1] from C 1"]
    assert sorted(shown.err.splitlines()) == ["[0] 100%", "[1] 100%"]
    hub.submit(print, "alone").result()
    hub.options(logs=False).map(print, ["unwanted"])
    assert capsys.readouterr() == ("alone\n", "")


def test_endless_printer_is_truncated(hub: Client, capsys: pytest.CaptureFixture[str]) -> None:
    def call() -> None:
        while True:
            print("y" * 99)

    shown = watch_until(hub.submit(call), capsys, "stdout is truncated")
    assert shown.startswith("y" * 99 + "\n") and len(shown) < _output.STREAM_CHARACTERS_MAX + 200


def test_output_of_many_calls_is_bounded(
    hub: Client, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_output, "TASKS_MAX", 3)
    hub.map(print, range(10))
    shown = capsys.readouterr()
    assert len(shown.out.splitlines()) == 3 and shown.err.count(").log(") == 1


def test_results_outlive_a_killed_client(hub: LocalClient) -> None:
    blocker = hub.options(cpus=2).submit(signal.pause)
    wait_until(lambda: blocker.tasks("running"))
    script = f"""if True:
        import forge_hub
        hub = forge_hub.Client({hub.url!r}, {hub.key!r})
        hub.options(name="laptop", packages=False, memory="200M", time_limit="1m").map(lambda x: x * x, range(10))
    """
    with subprocess.Popen([sys.executable, "-c", script]) as laptop:
        wait_until(lambda: hub.jobs(name="laptop") or laptop.poll() is not None)
        laptop.kill()
    assert laptop.returncode == -signal.SIGKILL and not hub.job("laptop").done()
    blocker.cancel()
    with Client(hub.url, hub.key) as other:
        assert other.job("laptop").result() == [x * x for x in range(10)]


@pytest.mark.parametrize("cpus", [1, 2])
def test_thread_variables_equal_the_cpus(hub: Client, cpus: int) -> None:
    names = ["OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"]
    assert hub.options(cpus=cpus).map(os.getenv, names) == [str(cpus)] * 3


@pytest.mark.skipif(not os.path.exists("/proc/self/io"), reason="requires the kernel's I/O accounting")
def test_large_argument_reaches_each_agent_once(fleet: Fleet) -> None:
    size, tasks = 200_000_000, 1000

    def written(region: str) -> int:
        return int(Path(f"/proc/{fleet.agents[region].pid}/io").read_text().split("wchar:")[1].split()[0])

    def stored() -> int:
        return sum(blob["bytes"] for blob in fleet.hub._transport.items("/v1/blobs"))

    def look_up(data: bytes, at: int) -> int:
        return data[at]

    data, positions = os.urandom(size), range(0, size, size // tasks)
    before, stored_before = {region: written(region) for region in REGIONS}, stored()
    values = fleet.hub.options(regions=REGIONS, memory="600M").map(look_up, [data] * tasks, positions)
    assert values == [data[at] for at in positions]
    for region in REGIONS:
        # Now as part of the function, and on each agent for certain.
        assert fleet.hub.options(regions=region, memory="600M").map(lambda at: data[at], [7]) == [data[7]]
        assert (written(region) - before[region]) / size == pytest.approx(1, abs=0.3)
    assert (stored() - stored_before) / size == pytest.approx(1, abs=0.1)


def test_own_module_travels_and_an_edit_arrives_with_the_next_call(
    hub: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "helpers.py").write_text("from constants import FACTOR\ndef scale(x): return FACTOR * x\n")
    (tmp_path / "constants.py").write_text("FACTOR = 2\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend("")

    def call(x: int) -> tuple[int, bool]:
        import helpers

        return helpers.scale(x), os.stat(helpers.__file__).st_ino == original

    original = os.stat("helpers.py").st_ino
    assert hub.submit(call, 10).result() == (20, False)
    (tmp_path / "constants.py").write_text("FACTOR = 3\n")
    assert hub.submit(call, 10).result() == (30, False)
    try:
        assert hub.map(importlib.import_module("helpers").scale, [1, 2]) == [3, 6]
    finally:
        del sys.modules["helpers"], sys.modules["constants"]


def test_job_is_never_placed_on_another_version_of_python(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    offered, wanted = _environment.python_version(), f"3.{sys.version_info.minor + 1}"
    with monkeypatch.context() as patch:
        patch.setattr(_environment, "python_version", lambda: wanted)
        with pytest.raises(InvalidRequestError) as rejected:
            hub.submit(abs, -1)
        job = hub.options(allow_wait=True).submit(abs, -1)
    # A later job has overtaken it, so the agent had a free CPU.
    assert hub.submit(abs, -2).result() == 2
    for text in (str(rejected.value), job.explain()):
        assert f"python-{wanted}" in text and f"python-{offered}" in text, text
    assert [(task.state, task.agent) for task in job.tasks()] == [("queued", None)]
    job.cancel()


def test_environment_is_built_once_per_agent(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("UV_FIND_LINKS", str(fleet.folder / "wheels"))
    monkeypatch.setenv("UV_OFFLINE", "1")
    if not shutil.which("uv", path=os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])):
        pytest.skip("requires uv")
    with zipfile.ZipFile(fleet.folder / "wheels/answer-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("answer.py", "VALUE = 42")
        wheel.writestr("answer-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: answer\nVersion: 1\n")
        wheel.writestr("answer-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("answer-1.dist-info/RECORD", "")

    def folders(region: str, **env: str) -> set[str]:
        def call(_: int) -> str:
            import answer

            return str(answer.__file__)

        return set(fleet.hub.options(packages=["answer==1"], regions=region, env=env).map(call, range(4)))

    # Each build has a random folder. Another `env` needs another worker.
    first = [folders(region) for region in REGIONS]
    assert [len(each) for each in first] == [1, 1] and first[0] != first[1]
    assert [folders(region, JOB="second") for region in REGIONS] == first


@pytest.mark.parametrize("flaw", ["cannot be pickled", "cannot be unpickled"])
def test_unpicklable_exception_arrives_as_text(hub: Client, flaw: str) -> None:
    class SolverError(Exception):
        def __init__(self, step: int, residual: float) -> None:
            super().__init__(f"diverged at step {step}")
            self.state = threading.Lock() if flaw == "cannot be pickled" else residual

    def solve() -> None:
        raise SolverError(17, 1e9)

    with pytest.raises(CallError) as raised:
        hub.submit(solve).result()
    error = raised.value
    assert (error.code, error.message) == ("exception", "diverged at step 17")
    assert str(error.type_name).endswith("SolverError") and "in solve" in str(error.traceback)
    assert all(str(part).strip() in str(error) for part in (error.type_name, error.message, error.traceback))
