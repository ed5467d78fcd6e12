"""Everything that concerns an accepted job waits for the hub, until a timeout or Ctrl-C."""

from __future__ import annotations

import collections
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import wait_until
from proxy import Proxy

import forge_hub
from forge_hub import Client, LocalClient
from forge_hub.executors import _queue
from forge_hub.transport import _transport, _waiting


@pytest.fixture(autouse=True)
def _every_outage_is_long(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Make a request that does not wait give up at its first failure."""
    monkeypatch.setattr(_transport, "RETRY_SECONDS", -1)
    monkeypatch.setattr(_transport, "BACKOFF_SECONDS_MAX", 0.01)
    monkeypatch.setattr(_transport, "OVERTIME_SECONDS", 0.5)
    monkeypatch.setattr(_waiting, "QUIET_SECONDS", 0)
    monkeypatch.chdir(tmp_path)


def disrupt_every_request(proxy: Proxy) -> None:
    """From the next submission on, have each request fail in three ways before it succeeds."""
    faults = ["lose response", "bad gateway", "cut response", None]
    counts: collections.Counter[tuple[str, str]] = collections.Counter()

    def rule(method: str, path: str) -> str | None:
        request = (method, path.partition("?")[0])
        if not counts and request != ("POST", "/v1/jobs"):
            return None
        counts[request] += 1
        return faults[(counts[request] - 1) % len(faults)]

    proxy.rule = rule


def writer() -> Callable[[int], int]:
    def write(number: int) -> int:
        print("call", number)
        return Path(f"{number}.bin").write_bytes(bytes([number]) * 300_000)

    return write


def test_map_has_no_gap_or_repetition(client: Client, proxy: Proxy, capsys: pytest.CaptureFixture[str]) -> None:
    disrupt_every_request(proxy)
    assert client.options(outputs="*.bin").map(writer(), range(2)) == [300_000] * 2
    assert sorted(capsys.readouterr().out.splitlines()) == ["[0] call 0", "[1] call 1"]
    assert Path("1.bin").read_bytes() == b"\1" * 300_000


def test_every_method_of_a_job_waits(client: Client, proxy: Proxy) -> None:
    disrupt_every_request(proxy)
    job = client.options(outputs="*.bin", open=True).map_async(writer(), [0])
    assert job.add(writer(), [1]) == range(1, 2)
    job.update(priority=6)
    assert job.explain() and not job.done()
    assert sorted(job.close().as_completed()) == [(0, 300_000), (1, 300_000)]
    task = job.wait().tasks()[1]
    assert task.log() == "call 1\n"
    assert len(task.attempts()) == 1
    assert task.read("1.bin") == next(job.save("saved").rglob("1.bin")).read_bytes()
    assert not job.cancel()
    job.delete()


def test_attached_job_waits_for_its_failure_and_its_retry(hub: Client, client: Client, proxy: Proxy) -> None:
    job = client.job(hub.run(["sh", "-c", "echo why >&2; false"]).id)
    disrupt_every_request(proxy)
    client.kinds._submit("null", shards=1)
    with pytest.raises(forge_hub.JobFailedError, match="why"):
        job.result()
    assert job.retry().wait().state == "failed"


def test_result_of_a_builtin_kind_waits(client: Client, proxy: Proxy) -> None:
    numpy = pytest.importorskip("numpy")
    disrupt_every_request(proxy)
    job = client.kinds.blas(numpy.ones((200, 2)), numpy.ones((2, 200)))
    assert (job.result() == 2).all()
    assert (numpy.load(job.save("saved") / "C.npy") == 2).all()


def test_executor_uploads_further_calls_and_shuts_down(hub: Client, client: Client, proxy: Proxy) -> None:
    disrupt_every_request(proxy)
    with client.options(name="disrupted").executor(1) as pool:
        futures = [pool.submit(len, os.urandom(size)) for size in (1, 2_000_000)]
    assert [future.result() for future in futures] == [1, 2_000_000]
    assert [len(job.wait().tasks()) for job in hub.jobs(name="disrupted")] == [2]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_executor_carries_on_after_its_job_has_ended(hub: Client, is_deleted: bool) -> None:
    shared = hub.put(os.urandom(2 << 20))
    with hub.executor(1) as pool:
        first = pool.submit(os.getenv, "FORGE_JOB", shared).result()
        assert isinstance(pool.submit(int, "x").exception(), ValueError)
        job = hub.job(first).close().wait()
        if is_deleted:
            job.delete()
        assert pool.submit(os.getenv, "FORGE_JOB", shared).result() != first


def test_executor_does_not_escape_its_limit_in_a_new_job(hub: Client) -> None:
    with hub.options(max_failures=1).executor(1) as pool:
        job = hub.job(pool.submit(os.getenv, "FORGE_JOB").result())
        assert pool.submit(int, "x").exception()
        job.wait()
        assert isinstance(pool.submit(abs, 1).exception(), forge_hub.JobFailedError)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_sleeping_executor_gets_the_values_that_exist(
    hub: Client, client: Client, proxy: Proxy, is_deleted: bool
) -> None:
    with client.executor(2) as pool:
        job = hub.job(pool.submit(os.getenv, "FORGE_JOB").result())
        proxy.rule = lambda _, path: "bad gateway" if "/values" in path else None
        earlier = pool.submit(abs, -1)
        wait_until(lambda: len(job.tasks()) == 2)
        job.close().wait()
        if is_deleted:
            job.delete()
        later = pool.submit(abs, -2)
        wait_until(lambda: len(pool._queue._jobs) == 2)
        proxy.rule = lambda *_: None
    assert later.result() == 2
    if is_deleted:
        assert isinstance(earlier.exception(), forge_hub.NotFoundError)
    else:
        assert earlier.result() == 1


def test_job_stays_open_only_while_its_executor_sends_keepalives(
    hub: Client, client: Client, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_queue, "KEEPALIVE_SECONDS", 0.1)
    with client.options(set={"idle_timeout": 2}).executor(1) as pool:
        job = hub.job(pool.submit(os.getenv, "FORGE_JOB").result())
        with pytest.raises(TimeoutError):
            job.wait(3)
        proxy.rule = lambda _, path: "bad gateway" if path.endswith("/keepalive") else None
        assert job.wait(30).state == "succeeded"
        assert pool.submit(abs, -1).result() == 1


@pytest.mark.parametrize("is_addition", [False, True])
def test_deleting_a_job_with_the_same_inputs_disturbs_nothing(
    hub: Client, client: Client, proxy: Proxy, is_addition: bool
) -> None:
    argument = os.urandom(2 << 20)
    target = client.options(open=True).map_async(len, [b""]) if is_addition else None
    other = hub.map_async(len, [argument]).wait()
    posts = []

    def delete_after_the_uploads(method: str, path: str) -> None:
        if method == "POST" and path.endswith(("/jobs", "/tasks")):
            if not posts:
                other.delete()
            posts.append(path)

    proxy.rule = delete_after_the_uploads
    if target:
        target.add(len, [argument])
        assert target.close().result() == [0, len(argument)]
    else:
        assert client.map(len, [argument]) == [len(argument)]
    assert len(posts) == 1, f"the hub has rejected the first request: {posts}"


def test_joblib_waits(client: Client, proxy: Proxy) -> None:
    joblib = pytest.importorskip("joblib")
    disrupt_every_request(proxy)
    with joblib.parallel_config(backend="forge", client=client):
        assert joblib.Parallel(2)(joblib.delayed(abs)(-n) for n in range(3)) == [0, 1, 2]


def test_program_is_told_to_wait_and_its_line_is_passed_on(
    hub: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    job = hub.run(["true"])
    program = Path("forge").absolute()
    program.write_text("""#!/bin/sh\nprintf '{"notice": "waiting", "detail": "%s"}\\n' $FORGE_WAIT_FOR_HUB >&2""")
    program.chmod(0o755)
    monkeypatch.setenv("FORGE", str(program))
    job.save("saved")
    assert caplog.messages == ["Waiting for the hub: 1"]


def test_each_outage_is_one_line(client: Client, proxy: Proxy, caplog: pytest.LogCaptureFixture) -> None:
    job = client.kinds._submit("null", shards=1)
    for outage_count in (1, 2):
        proxy.faults = ["bad gateway"] * 30
        with ThreadPoolExecutor(3) as threads:
            list(threads.map(lambda _: job.status(), range(3)))
        assert len(caplog.messages) == outage_count, caplog.messages
    assert caplog.messages[0].startswith("Waiting for the hub: ")


def test_dead_connection_takes_the_idle_ones_with_it(
    client: Client, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = client.kinds._submit("null", shards=1)
    (before,) = client._transport._pools.values()
    monkeypatch.setattr(_transport, "SILENCE_SECONDS", 0.3)
    proxy.faults = ["silence"]
    assert job.status()["id"] == job.id
    assert before not in client._transport._pools.values()


def test_new_request_gives_up(client: Client, proxy: Proxy) -> None:
    client.kinds._submit("null", shards=1)
    proxy.shutdown()
    proxy.server_close()
    with pytest.raises(forge_hub.UnavailableError) as raised:
        client.kinds._submit("null", shards=1)
    assert not raised.value.outcome_unknown


@pytest.mark.parametrize(
    ("part", "fault"), [("/values", "bad gateway"), ("/log", "bad gateway"), ("/files", "silence")]
)
def test_timeout_keeps_running_and_loses_nothing(
    client: Client, proxy: Proxy, capsys: pytest.CaptureFixture[str], part: str, fault: str
) -> None:
    job = client.options(outputs="*.bin").map_async(writer(), range(2))
    # Waiting through the same handle would show the output already.
    wait_until(job.done)
    proxy.rule = lambda _, path: fault if part in path else None
    with pytest.raises(TimeoutError):
        job.result(timeout=0.2)
    proxy.rule = lambda *_: None
    assert job.result() == [300_000] * 2
    assert sorted(capsys.readouterr().out.splitlines()) == ["[0] call 0", "[1] call 1"]
    assert sorted(path.name for path in Path().glob("*.bin")) == ["0.bin", "1.bin"]


@pytest.mark.parametrize(
    "line",
    ["options(packages=False).map(print, [1, 2])", "options(packages=False).executor().submit(print, 1).result()"],
)
def test_ctrl_c_ends_a_script_whose_hub_is_silent(hub: LocalClient, proxy: Proxy, line: str) -> None:
    is_silent = threading.Event()

    def rule(_: str, path: str) -> str | None:
        if "/log" in path:
            is_silent.set()
        return "silence" if is_silent.is_set() else None

    proxy.rule = rule
    # A shell's background job inherits an ignored SIGINT.
    script = f"import forge_hub, signal; signal.signal(2, signal.default_int_handler); forge_hub.Client().{line}"
    access = {"FORGE_URL": proxy.url, "FORGE_KEY": hub.key, "PYTHONPATH": str(Path(forge_hub.__file__).parents[1])}
    with subprocess.Popen([sys.executable, "-c", script], env=os.environ | access) as process:
        try:
            wait_until(is_silent.is_set)
            process.send_signal(signal.SIGINT)
            assert process.wait(_transport.SILENCE_SECONDS / 3) == -signal.SIGINT
        finally:
            process.kill()
    hub.job("last").cancel()
