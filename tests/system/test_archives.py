"""The archive of a job's outputs, against `forge job result --save`.

FORGE_FULL=1 adds one of 10,000 files and 2 GB.
"""

import hashlib
import http.client
import os
import re
import subprocess
from pathlib import Path

import pytest
from cluster import Cluster, wait_until
from rest import Rest
from samples import npy

LONG_NAME = "ä" * 120
#: Scripts that `sh` runs for n = 1, 2 and 3, each with the further fields of its spec.
COMMANDS = {
    "same names": ("echo {n} > out.txt", {"outputs": ["out.txt"]}),
    "own names": ("echo {n} > out-{n}.txt", {"outputs": ["out-{n}.txt"]}),
    "tree": (
        f"mkdir -p d/empty d/{LONG_NAME}; head -c 1500000 /dev/urandom > d/{LONG_NAME}/{LONG_NAME}; : > d/zero; "
        f"echo true > d/run; chmod +x d/run; ln -s run d/link; ln -s {LONG_NAME}/{LONG_NAME} d/far",
        {"outputs": ["d"]},
    ),
    "working directory": ("echo same > agreed; echo {n} > differs; echo {n} > own-{n}", {"workdir": True}),
    "working directory with a failure": ("echo {n} > log; test {n} != 2", {"workdir": True}),
    "failure": ("echo {n} > log; test {n} != 2", {"outputs": ["log"]}),
    "version control": ("mkdir -p d/.git; echo evil > d/.git/config; echo {n} > d/kept", {"outputs": ["d"]}),
}


@pytest.fixture(scope="module")
def hub():
    with Cluster() as cluster:
        ready = cluster.start_dev("--agents 1 --cpus 4")
        cluster.api = Rest(ready["url"], ready["key"])
        yield cluster


def sweep(script, count=3, **spec):
    grid = [{"name": "n", "from": 1, "to": count}]
    return {"kind": "command", "spec": {"argv": ["sh", "-c", script], "each": grid, **spec}}


def tree(folder):
    """Describes everything in a folder."""

    def describe(path):
        if path.is_symlink():
            return os.readlink(path)
        if path.is_dir():
            return "folder"
        return hashlib.sha256(path.read_bytes()).hexdigest(), bool(path.stat().st_mode & 0o100)

    return {str(path.relative_to(folder)): describe(path) for path in folder.rglob("*")}


def untar(stream, folder):
    """Unpacks what can be read from `stream`, and returns the exit code of tar."""
    folder.mkdir(exist_ok=True)
    with subprocess.Popen(["tar", "-xz"], stdin=subprocess.PIPE, cwd=folder) as tar:
        while chunk := stream.read(1 << 20):
            tar.stdin.write(chunk)
    return tar.returncode


def unpacked(api, path, folder):
    with api.open("GET", path) as response:
        assert response.status == 200, response.read()
        assert untar(response, folder) == 0
    return tree(folder)


def saved(hub, job, folder, options=""):
    hub.run([hub.binary("forge"), "job", "result", job, "--save", str(folder), *options.split()])
    return tree(folder)


@pytest.mark.parametrize("name", COMMANDS)
def test_archive_of_a_command_is_what_save_writes(hub, name, tmp_path):
    script, spec = COMMANDS[name]
    job = hub.api.run(sweep(script, **spec), "failed" if "failure" in name else "succeeded")["id"]
    path = f"/v1/jobs/{job}/archive"
    if "failure" in name:
        refusal = hub.api.get(path)
        assert (refusal.status, refusal.json["code"]) == (409, "no_result")
        assert hub.api.get(f"{path}?tasks=0-2").status == 200
        path += "?partial=true"
    files = unpacked(hub.api, path, tmp_path / "archive")
    assert files and files == saved(hub, job, tmp_path / "saved")
    warning = hub.api.get(path).headers["Forge-Warning"]
    assert bool(warning) == ("failure" in name or name == "version control"), warning
    if "failure" in name:
        files = unpacked(hub.api, f"/v1/jobs/{job}/archive?failed=true", tmp_path / "failed")
        assert files and files == saved(hub, job, tmp_path / "saved-failed", "--failed")


def test_archive_of_a_built_in_kind_is_what_save_writes(hub, tmp_path):
    matrix = hub.api.upload(npy(30, 30, lambda row, column: row - column))
    job = hub.api.run({"kind": "blas", "spec": {"op": "gemm", "A": matrix, "B": matrix}})["id"]
    files = unpacked(hub.api, f"/v1/jobs/{job}/archive", tmp_path / "archive")
    assert set(files) == {f"{job}.json", "C.npy"}
    assert files == saved(hub, job, tmp_path / "saved")
    key = hub.api.send("POST", "/v1/keys", {"label": "reader", "project": "demo", "scopes": ["jobs:read"]}).json["key"]
    assert Rest(hub.api.url, key).get(f"/v1/jobs/{job}/archive").status == 403, "this key cannot read blobs"


def test_only_finished_tasks_are_archived(hub, tmp_path):
    job = hub.api.submit(sweep("test {n} = 3 && sleep 600; echo {n} > out", outputs=["out"]))
    wait_until(lambda: hub.api.get(f"/v1/jobs/{job}").json["progress"]["succeeded"] == 2, "two tasks")
    for query in ("", "?tasks=2", "?tasks=0-9"):
        assert hub.api.get(f"/v1/jobs/{job}/archive{query}").json["code"] == "not_finished"
    assert hub.api.get(f"/v1/jobs/{job}/archive?tasks=3").status == 404
    assert set(unpacked(hub.api, f"/v1/jobs/{job}/archive?tasks=1", tmp_path)) == {"n-2", "n-2/out"}
    so_far = unpacked(hub.api, f"/v1/jobs/{job}/archive?partial=true", tmp_path / "so-far")
    assert set(so_far) == {"n-1", "n-1/out", "n-2", "n-2/out"}
    hub.api.send("POST", f"/v1/jobs/{job}/cancel")
    assert hub.api.get(f"/v1/jobs/{job}/archive").json["code"] == "no_result"


def test_archive_that_is_cut_off_anywhere_does_not_unpack(hub):
    job = hub.api.run(sweep("echo {n} > out", outputs=["out"]))["id"]
    archive = hub.api.get(f"/v1/jobs/{job}/archive").body
    # Gzip's header and that of its first block take 15 bytes. Those lengths end between two blocks of the tar file.
    for length in [*range(15, len(archive), 512), len(archive) - 1]:
        listed = subprocess.run(["tar", "-tz"], input=archive[:length], capture_output=True)
        assert listed.returncode != 0, length


def test_download_breaks_off_when_its_job_is_deleted(hub):
    job = hub.api.run(sweep("head -c 20000000 /dev/urandom > out", outputs=["out"]))["id"]
    with hub.api.open("GET", f"/v1/jobs/{job}/archive") as response:
        response.read(1000)
        assert hub.api.send("DELETE", f"/v1/jobs/{job}").status == 204
        with pytest.raises((ConnectionError, http.client.IncompleteRead)):
            response.read()


if os.environ.get("FORGE_FULL") == "1":

    @pytest.mark.timeout(1200)
    def test_large_archive_takes_little_memory(tmp_path, monkeypatch):
        with Cluster() as cluster:
            cluster.start()
            cluster.add_agent()
            monkeypatch.setenv("SSL_CERT_FILE", str(cluster.ca))
            api = Rest(cluster.urls["n1"], cluster.admin_key)
            script = "mkdir d; for i in $(seq 100); do head -c 200000 /dev/urandom > d/$i; done"
            job = api.run(sweep(script, 100, outputs=["d"]))["id"]
            # A restart frees what the uploads have used, which the download could otherwise reuse unnoticed.
            cluster.stop("n1")
            cluster.start_node("n1")
            api.url = cluster.urls["n1"]
            cluster.wait_until_healthy()
            process = Path(f"/proc/{cluster.processes['n1'].pid}")

            def memory_mb(field):
                return int(re.search(rf"{field}:\s+(\d+)", (process / "status").read_text())[1]) * 1024 / 1e6

            # This resets the peak.
            (process / "clear_refs").write_text("5")
            before = memory_mb("VmRSS")
            files = unpacked(api, f"/v1/jobs/{job}/archive", tmp_path / "archive")
            growth = memory_mb("VmHWM") - before
            print(f"the node's memory has grown by {growth:.0f} MB")
            assert growth <= 100
            assert sum(entry != "folder" for entry in files.values()) == 10_000
            assert files == saved(cluster, job, tmp_path / "saved")
