"""Records a data directory, a backup and an export of this release, which `test_released.py` makes later builds read.

Run it once for each release, and never replace what a published release has recorded:

    FORGE=target/debug/forge PYTHONPATH=hub/python:tests/harness python3 tests/system/released.py

With `--busy`, the hub also pays providers and has a built-in job that is half done. From format 4 on, it is then killed
instead of stopped. With the name of an earlier recording as its argument, the script upgrades that data directory
instead, because an upgrade does not rewrite the records of finished jobs.

The keys in the archive belong to a cluster that existed only during that run.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import pickle
import re
import shutil
import struct
import subprocess
import sys
import tarfile
from collections import Counter
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

from cluster import FORGE, Cluster, wait_until

import forge_hub

RELEASES = Path(__file__).resolve().parents[2] / "tests/releases"
ADDRESS = "--plain-rest --listen 127.0.0.1:0"
#: Writes `count` files. A task's result lists a few files itself, and refers to a blob for more.
SWEEP = "--input write.sh --each counts.csv --output out -- sh write.sh {count}"
WRITE_SH = """mkdir -p out/empty
for i in $(seq "$1"); do echo "$i" > "out/$i"; done
ln -s 1 out/link
echo '{"files": '"$1"'}'
"""
FINISHED = ["pi", "sweep", "reused", "failed", "saved", "added", "calls", "recent"]
HALF_DONE = "submit monte_carlo model=pi samples=4e7 seed=11 --shard-cells 1000000"


@contextlib.contextmanager
def running_node(site: Cluster, name: str, is_killed: bool = False) -> Iterator[forge_hub.Client]:
    """Run a node from its data directory, and then shut it down cleanly or kill it."""
    site.start_node(name, "--listen 127.0.0.1:0")
    with forge_hub.Client(site.urls[name], site.admin_key) as client:
        yield client
    (site.kill if is_killed else site.stop)(name)


@contextlib.contextmanager
def running_agent(site: Cluster) -> Iterator[None]:
    site.add_agent("a1", "--hostname worker --sandbox off", invitation="--provider owner --anchor")
    yield
    site.stop("a1")


def observe(site: Cluster, hub: forge_hub.Client) -> dict[str, Any]:
    """Return what users see of the recorded work. None of it changes with time."""
    balances: Counter[str] = Counter()
    for account in hub.request("GET", "/v1/ledger/accounts", all="true")["data"]:
        # Held earnings become available as time passes.
        balances[account["account"].replace(":held", ":available")] += Decimal(account["balance"])
    return {
        "jobs": {name: _observe_job(site, hub, name) for name in FINISHED},
        "values": hub.job("calls").result(),
        "balances": {account: f"{balance:.6f}" for account, balance in balances.items()},
        "users": [user["name"] for user in hub.request("GET", "/v1/users")["data"]],
    }


def _pick(document: dict[str, Any], fields: str) -> dict[str, Any]:
    return {field: document[field] for field in fields.split()}


def _observe_job(site: Cluster, hub: forge_hub.Client, name: str) -> dict[str, Any]:
    job = hub.job(name).status()
    seen = _pick(job, "id owner state labels credits plan_digest created_at ended_at")
    seen["result"] = job["result"] and job["result"]["digest"]
    if job["kind"] == "command":
        fields = "state exit_code params fields duration_ms attempt finished_at outputs_digest stdout_digest"
        seen["tasks"] = [_pick(task, fields) for task in hub.request("GET", f"/v1/jobs/{job['id']}/tasks")["data"]]
        folder = site.folder / "saved" / name
        options = ["--checkpoints"] if name == "saved" else []
        site.run([FORGE, "job", "result", name, "--save", folder, *options])
        files = sorted(path for path in folder.glob("**/out/*") if path.is_file())
        listing = [(str(path.relative_to(folder)), path.is_symlink(), path.read_text()) for path in files]
        seen["files"] = {"count": len(files), "sha256": hashlib.sha256(json.dumps(listing).encode()).hexdigest()}
    return seen


def _call_abs(hub: forge_hub.Client) -> None:
    """Run a Python job through REST, because `map` would add this repository's sources and paths to the recording."""
    item = pickle.dumps(-3)
    sources = {"function": pickle.dumps(abs), "items": struct.pack("<3Q", 1, 0, len(item)) + item}
    spec: dict[str, Any] = {name: {"base64": base64.b64encode(data).decode()} for name, data in sources.items()}
    spec |= {"name": "abs", "python": f"3.{sys.version_info.minor}"}
    hub.request("POST", "/v1/jobs", {"kind": "python", "name": "calls", "spec": spec})
    hub.job("calls").wait()


def _work(site: Cluster, hub: forge_hub.Client) -> None:
    """Leave a record in each table of `jobs.redb`, and both finished and unfinished jobs in the state."""
    (site.folder / "write.sh").write_text(WRITE_SH)
    (site.folder / "counts.csv").write_text("count\n1\n30\n")
    site.json("project credits default 1000")
    site.json("invite alice")
    project = hub.request("GET", "/v1/projects")["data"][0]["id"]
    provider = site.json("provider create owner")["id"]
    hub.request("PUT", f"/v1/projects/{project}/providers/{provider}")
    with running_agent(site):
        site.json("submit monte_carlo model=pi samples=20000 seed=7 --name pi")
        site.json(f"run --name sweep --label study=files --env MODE=test {SWEEP}")
        site.json(f"run --name reused --reuse sweep --env MODE=test {SWEEP}")
        site.json("run --name failed --each n=0..2 --retries 1 -- test {n} != 1", code=3)
        script = "test -e out && exit 1; mkdir out; echo 1 > out/step; exit 85"
        site.json(f"run --name saved --checkpoint out -- sh -c '{script}'", code=1)
        added = hub.options(name="added", open=True).run(["echo", "first"])
        hub.request("POST", f"/v1/jobs/{added.id}/tasks", {"first": 1, "spec": {"argv": ["echo", "second"]}})
        added.close().wait()
        _call_abs(hub)
        site.json("cluster set --retire-after 1s")
        wait_until(lambda: len(hub.request("GET", "/v1/events", type="job.retired")["data"]) == len(FINISHED) - 1)
        site.json("cluster set --retire-after 10m")
        site.json("run --name recent -- echo recent")
    site.json(f"run --name unfinished --detach --allow-wait {SWEEP}")
    wait_until(lambda: hub.job("unfinished").status()["state"] == "queued")
    site.json("job pause unfinished")


def _pay_out(site: Cluster, is_held_by_time: bool) -> None:
    """Leave one payout that has been paid, and one that has only been requested."""
    if is_held_by_time:
        site.json("cluster set --verification holding_days=0")

    def request() -> Any:
        # Otherwise, earnings are released when later results have been confirmed.
        site.json("submit monte_carlo model=pi samples=8e6 --shard-cells 1000000 --verify critical")
        done = site.run([FORGE, "payout", "request", "north", "0.00001", "-o", "json"])
        return done.returncode == 0 and json.loads(done.stdout)["id"]

    site.json(f"payout confirm {wait_until(request, 'payable earnings')} --reference 4711")
    assert request()


def _keep_busy(site: Cluster, hub: forge_hub.Client, is_held_by_time: bool) -> None:
    for name in ("north", "south"):
        site.json(f"provider create {name}")
        invitation = f"--provider {name}" + (" --anchor" if name == "south" else "")
        site.add_agent(name, f"--hostname {name} --sandbox off", cpus=1, invitation=invitation)
    _pay_out(site, is_held_by_time)
    site.json(f"{HALF_DONE} --name half --detach")
    wait_until(lambda: Decimal(hub.job("half").status()["credits"]["spent"]) > 0)
    site.json("job pause half")
    for name in ("north", "south"):
        site.stop(name)
    assert not hub.job("half").status().get("ended_at")


def payouts(hub: forge_hub.Client) -> list[dict[str, Any]]:
    return [_pick(payout, "id provider amount state reference") for payout in hub.request("GET", "/v1/payouts")["data"]]


def _anonymous(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


def record(site: Cluster, is_busy: bool) -> None:
    site.json(f"hub init --data n1 {ADDRESS}")
    settings = site.folder / "n1/node.toml"
    ordinary = settings.read_text()
    # Even this short log then has archive segments.
    settings.write_text(ordinary + "[testing]\nsegment_events = 64\n")
    is_format_4_or_later = not re.search(r"format [123]\b", site.forge("--version"))
    with running_node(site, "n1", is_killed=is_busy and is_format_4_or_later) as hub:
        _work(site, hub)
        if is_busy:
            _keep_busy(site, hub, is_format_4_or_later)
        seen = observe(site, hub)
        expected = _back_up(site) | {"seen": seen} | ({"payouts": payouts(hub)} if is_busy else {})
    settings.write_text(ordinary)
    expected["replayed"] = _pick(site.json("audit verify log.forge --results"), "state_digest jobs balances")
    _save(site, expected["release"] + ("-busy" if is_busy else ""), expected)


def record_upgrade(site: Cluster, name: str) -> None:
    unpack(name, site.folder)
    shutil.rmtree(site.folder / "backups")
    (site.folder / "log.forge").unlink()
    with running_node(site, "n1"):
        expected = _back_up(site) | {"seen": expectations(name)["seen"]}
    _save(site, f"{name}-to-{expected['release']}", expected)


def expectations(name: str) -> Any:
    return json.loads((RELEASES / name / "expected.json").read_text())


def unpack(name: str, folder: Path) -> None:
    subprocess.run(["tar", "xzf", RELEASES / name / "files.tar.gz"], cwd=folder, check=True)
    (folder / "node").rename(folder / "n1")


def _back_up(site: Cluster) -> dict[str, Any]:
    """Write a backup and an export that end at the same event, and describe that point."""
    backup = site.folder / site.json("backup create backups")["backup"]
    manifest = json.loads((backup / "manifest.json").read_text())
    site.json(f"audit export log.forge --to-event {manifest['last_index']}")
    return _pick(manifest, "release format last_index head state")


def _save(site: Cluster, recording: str, expected: dict[str, Any]) -> None:
    # This large file only sets disk space aside, and a node creates it again.
    (site.folder / "n1/log/reserve").unlink()
    folder = RELEASES / recording
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")
    with tarfile.open(folder / "files.tar.gz", "w:gz") as archive:
        archive.add(site.folder / "n1", "node", filter=_anonymous)
        for name in ("backups", "log.forge", "write.sh", "counts.csv"):
            archive.add(site.folder / name, name, filter=_anonymous)


if __name__ == "__main__":
    with Cluster() as cluster:
        cluster.make_current()
        if sys.argv[1:] in ([], ["--busy"]):
            record(cluster, is_busy="--busy" in sys.argv)
        else:
            record_upgrade(cluster, sys.argv[1])
