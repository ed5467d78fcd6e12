"""Contexts, options, the life of a job and of a local hub, progress bars and display."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from cluster import wait_until

import forge_hub
from forge_hub import _client
from forge_hub.display import _display, _progress
from forge_hub.jobs import _options
from forge_hub.transport import _context

PACKAGE_PARENT = Path(forge_hub.__file__).parent.parent


def python(code: str) -> subprocess.Popen[str]:
    return subprocess.Popen([sys.executable, "-c", code], cwd=PACKAGE_PARENT, stdout=subprocess.PIPE, text=True)


def is_listening(url: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", urlsplit(url).port)) == 0


def test_import_loads_no_optional_library() -> None:
    code = "import sys, forge_hub; print(sorted({'numpy', 'pandas', 'xarray', 'joblib', 'tqdm'} & set(sys.modules)))"
    assert python(code).communicate()[0] == "[]\n"


def test_arguments_override_the_environment_which_overrides_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "contexts.toml").write_text(
        'current = "a"\n[contexts.a]\nurls = ["https://a1/"]\ndiscovered = ["https://a2", "https://a1"]\n'
        'key = "ka"\nca = "/a.pem"\n[contexts.b]\nurls = ["b:1"]\nkey = "kb"\n'
    )
    monkeypatch.setenv("FORGE_CONFIG_DIR", str(tmp_path))
    monkeypatch.setenv("FORGE_KEY", "")
    assert _context.resolve(None, None, None, None) == _context.Context(("https://a1", "https://a2"), "ka", "/a.pem")
    monkeypatch.setenv("FORGE_URL", "http://e1, http://e2")
    assert _context.resolve(None, None, None, None).ca == "/a.pem", "the saved key goes only to its own hub"
    monkeypatch.setenv("FORGE_KEY", "ke")
    assert _context.resolve(None, "k", None, None) == _context.Context(("http://e1", "http://e2"), "k")
    assert _context.resolve(None, None, None, "b") == _context.Context(("https://b:1",), "kb")
    with pytest.raises(forge_hub.NotFoundError, match="available contexts: a, b"):
        forge_hub.Client(context="c")


def test_current_context_that_does_not_exist_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "contexts.toml").write_text('current = "prod"\n[contexts.production]\nurls = ["https://hub"]\n')
    monkeypatch.setenv("FORGE_CONFIG_DIR", str(tmp_path))
    monkeypatch.setenv("FORGE_URL", "")
    with pytest.raises(forge_hub.NotFoundError, match="context `prod` not found"):
        forge_hub.Client()
    assert _context.resolve("https://other", None, None, None).urls == ("https://other",)


def test_every_documented_option_is_converted() -> None:
    assert forge_hub.TaskOptions.__optional_keys__ == _options.OPTIONS - _options.SETTINGS | {
        "in_place",
        "progress",
        "set",
    }


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"memory": 2}, forge_hub.InvalidRequestError, "memory=2: .* add a unit"),
        ({"disk": "2 gigs"}, forge_hub.InvalidRequestError, "disk='2 gigs': expected a size"),
        ({"time_limit": float("inf")}, forge_hub.InvalidRequestError, "time_limit=inf"),
        ({"timelimit": 1}, TypeError, "did you mean `time_limit`"),
    ],
)
def test_invalid_option_is_named(options: dict[str, Any], error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        _options.submission("command", {}, options)


def test_job_can_be_awaited_cancelled_retried_and_found_again(hub: forge_hub.LocalClient) -> None:
    job = hub.options(
        name="<b>stuck",
        labels={"test": "life"},
        regions="nowhere",
        allow_wait=True,
        memory="1.5GiB",
        deadline=timedelta(hours=1),
        max_credits=2.5,
    ).kinds._submit("null", shards=1)
    assert job.status()["request"]["requirements"]["memory_bytes"] == 3 << 29
    with pytest.raises(TimeoutError, match=job.id):
        job.result(timeout=0)
    assert not job.done()
    wait_until(lambda: "nowhere" in job.explain())
    assert "&lt;b&gt;stuck" in job._repr_html_()
    assert hub.job("last").id == hub.job("<b>stuck").id == job.id

    job.update(priority=7, deadline="1h")
    assert (job.status()["priority"], job.status()["request"]["limits"]["deadline"]) == (7, "3600s")

    assert job.cancel()
    with pytest.raises(forge_hub.JobCancelledError) as raised:
        hub.job(job.id).result()
    assert raised.value.job_id == job.id

    again = job.retry(regions=[])
    assert again.result()["shards"] == 1
    assert not again.cancel()
    assert [each.state for each in hub.jobs(labels={"test": "life"})] == ["succeeded", "cancelled"]
    again.delete()
    with pytest.raises(forge_hub.NotFoundError):
        again.status()


def test_ctrl_c_detaches_and_says_how_to_cancel(
    hub: forge_hub.LocalClient, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    job = hub.options(regions="nowhere", allow_wait=True).kinds._submit("null", shards=1)
    monkeypatch.setattr(_progress.Watch, "show", lambda *_: signal.raise_signal(signal.SIGINT))
    with pytest.raises(KeyboardInterrupt):
        job.result(progress=True)
    monkeypatch.undo()
    assert f'hub.job("{job.id}").cancel()' in capsys.readouterr().err
    assert not job.done()
    job.cancel()


def test_progress_bar_appears_only_when_wanted(hub: forge_hub.LocalClient, capsys: pytest.CaptureFixture[str]) -> None:
    hub.kinds._submit("null", shards=2).result()
    assert capsys.readouterr().err == ""
    job = hub.run("true", each={"n": range(3)})
    job.result(progress=True)
    assert "3/3" in capsys.readouterr().err


def test_notebook_gets_a_progress_bar_and_html(hub: forge_hub.LocalClient) -> None:
    nbclient, nbformat = pytest.importorskip("nbclient"), pytest.importorskip("nbformat")
    code = f"import forge_hub\nforge_hub.Client({hub.url!r}, {hub.key!r}).kinds.monte_carlo('pi').result(progress=True)"
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(code)])
    awaiting = f"assert await forge_hub.Client({hub.url!r}, {hub.key!r}).options(packages=False).submit(abs, -1) == 1"
    notebook.cells.append(nbformat.v4.new_code_cell(awaiting))
    nbclient.NotebookClient(notebook).execute(cwd=PACKAGE_PARENT)
    bar, result = [output["data"]["text/html"] for output in notebook.cells[0].outputs]
    assert '<progress value="100" max="100"' in bar
    assert "Monte Carlo estimate" in result


@pytest.mark.parametrize(
    ("value", "error", "text"),
    [
        (7.129143, 0.00126, "7.1291 ± 0.0013"),
        (1234567.0, 4321.0, "1,234,600 ± 4,300"),
        (0.5, 0.0996, "0.50 ± 0.10"),
        (2e-20, 3e-22, "2e-20 ± 3.0e-22"),
        (3.25, float("nan"), "3.25"),
    ],
)
def test_estimate_is_rounded_to_its_error(value: float, error: float, text: str) -> None:
    assert _display.estimate(value, error) == text


def test_current_client_is_the_newest_open_one(hub: forge_hub.LocalClient) -> None:
    with forge_hub.Client(hub.url, hub.key) as older:
        with forge_hub.Client(hub.url, hub.key) as newer:
            assert _client.current() is newer
        assert _client.current() is older


def test_local_hub_dies_with_python_despite_a_forked_child() -> None:
    code = """
import os, signal, forge_hub
hub = forge_hub.local(cpus=1)
if os.fork() == 0:
    hub.close()
    print(os.getpid(), flush=True)
else:
    input()
    print(hub.url, hub._process._log.parent, len(hub.jobs()), flush=True)
signal.pause()
"""
    command = [sys.executable, "-c", code]
    with subprocess.Popen(command, cwd=PACKAGE_PARENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdin and parent.stdout
        child = int(parent.stdout.readline())
        try:
            os.write(parent.stdin.fileno(), b"\n")
            url, folder, _ = parent.stdout.readline().decode().split()
            assert is_listening(url) and os.path.isdir(folder)
            parent.kill()
            wait_until(lambda: not os.path.exists(folder))
            assert not is_listening(url)
        finally:
            parent.kill()
            os.kill(child, signal.SIGKILL)


def test_nothing_is_sent_to_the_port_of_a_local_hub_that_has_stopped() -> None:
    with forge_hub.local(cpus=1) as hub:
        child = subprocess.check_output(["pgrep", "-P", str(hub._process._supervisor.pid)])
        os.kill(int(child), signal.SIGKILL)
        wait_until(lambda: hub._process._readable(0) and not is_listening(hub.url))
        with socket.create_server(("127.0.0.1", urlsplit(hub.url).port)) as impostor:
            for call in (hub.jobs, lambda: hub.run("true")):
                with pytest.raises(forge_hub.ForgeError, match="has stopped"):
                    call()
            impostor.setblocking(False)
            with pytest.raises(BlockingIOError):
                impostor.accept()


def test_local_hub_keeps_results_in_its_data_folder(tmp_path: Path) -> None:
    with forge_hub.local(cpus=1, data=tmp_path / "data") as first:
        job = first.kinds.monte_carlo("pi", samples=1000)
        estimate = job.result()
    assert not is_listening(first.url)
    with forge_hub.local(cpus=1, data=tmp_path / "data") as second:
        assert second.job(job.id).result() == estimate
    assert os.listdir(os.environ["FORGE_CONFIG_DIR"]) == []


def test_local_hub_says_why_it_cannot_start() -> None:
    with pytest.raises(forge_hub.ForgeError, match=r"(?s)could not start.*expected 1, 3 or 5"):
        forge_hub.local(nodes=2)


def test_secret_is_masked_in_an_exception(monkeypatch: pytest.MonkeyPatch) -> None:
    def leak(padding: int) -> None:
        raise ValueError("." * padding + os.environ["TOKEN"])

    monkeypatch.setenv("TOKEN", "hunter2hunter2")
    with forge_hub.local(cpus=1, secrets=["TOKEN"]) as hub:
        # The second summary is truncated within the secret.
        for padding in (0, 980):
            with pytest.raises(ValueError, match=r"\*{14}"):
                hub.options(secrets=["TOKEN"]).map(leak, [padding])
        for job in hub.request("GET", "/v1/jobs")["data"]:
            assert "hunter" not in str(hub.request("GET", f"/v1/jobs/{job['id']}/tasks"))
