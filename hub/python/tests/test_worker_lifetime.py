"""Whom workers belong to, how they end, and what one call leaves for the next."""

from __future__ import annotations

import atexit
import gzip
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from cluster import wait_until
from proxy import Proxy

import forge_hub
from forge_hub import Client, InvalidRequestError, LocalClient
from forge_hub.transport import _transport

#: Each of the four files is complete only if the worker has exited normally.
SCRIPT = """
import atexit, gc, gzip, os, pathlib, threading, forge_hub

def write():
    global plain, packed
    plain = open("plain", "w")
    plain.write("row")
    packed = gzip.open("packed", "wt")
    packed.write("row")
    atexit.register(pathlib.Path("atexit").write_text, "row")
    threading.Thread(target=lambda: (threading.main_thread().join(), pathlib.Path("thread").write_text("row"))).start()

hub = forge_hub.local(cpus=1)
"""
#: `os._exit` has the hub killed, so that no later step can make up for the one under test.
ENDINGS = {
    "shutdown": "pool = hub.executor(); pool.submit(write); pool.shutdown(); os._exit(0)",
    "max_tasks_per_child": "pool = hub.executor(max_tasks_per_child=1); pool.submit(write).result(); os._exit(0)",
    "eviction": "hub.submit(write).result(); hub.options(env={'A': 'b'}).map(abs, [1]); os._exit(0)",
    "close": "hub.submit(write).result(); hub.close(); os._exit(0)",
    "garbage collection": "hub.submit(write).result(); del hub; gc.collect(); os._exit(0)",
    "exit": "hub.submit(write).result()",
    "agent stop": "hub.submit(write).result(); hub._process.stop(); os._exit(0)",
}


def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def run(script: str, folder: Path) -> str:
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    return subprocess.check_output([sys.executable, "-c", script], cwd=folder, env=environment, text=True)


@pytest.mark.parametrize("ending", ENDINGS)
def test_worker_exits_normally(ending: str, tmp_path: Path) -> None:
    # A hub that keeps its data gets SIGTERM instead of SIGKILL.
    script = SCRIPT.replace("cpus=1", "cpus=1, data='hub'") if ending == "agent stop" else SCRIPT
    run(script + ENDINGS[ending], tmp_path)
    assert [(tmp_path / name).read_text() for name in ("plain", "atexit", "thread")] == ["row"] * 3
    assert gzip.decompress((tmp_path / "packed").read_bytes()) == b"row"


def test_shutdown_ends_only_its_own_workers(host: Client) -> None:
    own = host.submit(os.getpid).result()
    with host.executor(1) as pool:
        worker = pool.submit(os.getpid).result()
        assert is_alive(worker)
    assert not is_alive(worker)
    assert host.submit(os.getpid).result() == own


@pytest.mark.parametrize("is_dropped", [False, True])
def test_executor_that_nobody_waits_for_finishes_its_calls_and_ends_its_workers(host: Client, is_dropped: bool) -> None:
    pool = host.executor(2)
    futures = [pool.submit(os.getpid) for _ in range(5)]
    if is_dropped:
        del pool
    else:
        pool.shutdown(wait=False)
    workers = {future.result() for future in futures}
    wait_until(lambda: not any(map(is_alive, workers)))


def test_worker_that_does_not_exit_is_killed(host: Client) -> None:
    with host.executor(1, initializer=lambda: atexit.register(threading.Event().wait)) as pool:
        worker = pool.submit(os.getpid).result()
    wait_until(lambda: not is_alive(worker))


def test_forked_child_neither_shares_nor_retires_the_workers_of_its_parent(hub: LocalClient, tmp_path: Path) -> None:
    script = f"""
import os, sys, forge_hub
runner = forge_hub.Client({hub.url!r}, {hub.key!r}).options(packages=False, memory="200M")

def count():
    sys.count = getattr(sys, "count", 0) + 1
    return sys.count

print(runner.submit(count).result(), flush=True)
if os.fork():
    os.wait()
print(runner.submit(count).result())
"""
    assert run(script, tmp_path).split() == ["1", "1", "2"]


def test_job_outlives_its_client(hub: Client, client: Client) -> None:
    job = client.map_async(time.sleep, [0.2] * 6)
    wait_until(lambda: job.tasks("succeeded"))
    client.close()
    assert hub.job(job.id).result() == [None] * 6


@pytest.mark.parametrize("fault", ["silence", "bad gateway"])
def test_client_closes_during_an_outage(
    client: Client, proxy: Proxy, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert client.map(abs, [-1]) == [1]
    monkeypatch.setattr(_transport, "SILENCE_SECONDS", 3600)
    monkeypatch.setattr(_transport, "OVERTIME_SECONDS", 0.1)
    proxy.rule = lambda method, path: fault
    client.close()


def test_every_node_retires_workers(leader_client: Client) -> None:
    with leader_client as client:
        runner = client.options(packages=False, memory="200M")
        for number, node in enumerate(client._transport.link.urls * 2):
            job = runner.submit(lambda mark: vars(sys).setdefault("mark", mark), number)
            assert job.result() == number
            group = job.status()["request"]["spec"]["worker_group"]
            response = client._transport.send(node, "POST", f"/v1/worker-groups/{group}/retire")
            assert response.json() == {"confirmed": True}
        with pytest.raises(InvalidRequestError, match="letters, digits and hyphens"):
            client.request("POST", "/v1/worker-groups/a.b/retire")


#: Each statement succeeds in a new worker, and fails if it is repeated there.
LEFTOVERS = {
    "memory": "vars(sys).setdefault('kept', []).append(b'x' * (100 << 20)); time.sleep(0.3)",
    "disk": "pathlib.Path(os.environ['FORGE_TASK']).write_bytes(b'x' * (12 << 20)); time.sleep(0.3)",
    "folder": "os.mkdir('out')",
    "file": "open(os.environ['TMPDIR'] + '/lock', 'x').close()",
    "working directory": "assert os.getcwd() != '/'; os.chdir('/')",
}


@pytest.mark.filterwarnings("ignore::forge_hub.ForgeWarning")
@pytest.mark.parametrize("kind", LEFTOVERS)
def test_leftovers_do_not_fail_a_later_call(hub: Client, kind: str) -> None:
    statement = f"import os, pathlib, sys, time; {LEFTOVERS[kind]}"
    with hub.options(memory="180M", disk="20M", set={"agent_retries": 0}).executor(1) as pool:
        assert list(pool.map(exec, [statement] * 2, [{}] * 2)) == [None] * 2


def test_clash_with_a_file_of_the_user_is_not_repeated(host: Client, tmp_path: Path) -> None:
    with host.executor(1, initializer=os.chdir, initargs=(tmp_path,)) as pool:
        worker = pool.submit(os.getpid).result()
        pool.submit(os.mkdir, "out").result()
        assert type(pool.submit(os.mkdir, "out").exception()) is FileExistsError
        assert pool.submit(os.getpid).result() == worker
    assert (tmp_path / "out").is_dir()


def test_clients_that_share_a_cpu_keep_their_workers() -> None:
    with forge_hub.local(cpus=1, isolate=True) as hub, Client(hub.url, hub.key) as other:
        runners = [client.options(packages=False, memory="200M") for client in (hub, other)]

        def count_calls() -> int:
            os.environ["CALLS"] = os.environ.get("CALLS", "") + "."
            return len(os.environ["CALLS"])

        counts = [runner.submit(count_calls).result() for _ in range(3) for runner in runners]
    assert counts == [1, 1, 2, 2, 3, 3]
