"""This build reads what earlier releases have stored. `released.py` has recorded it in `tests/releases`.

If one of these tests fails, fix the build. FORGE_FULL=1 interrupts an import at every step, instead of a few.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from cluster import FORGE, Cluster, wait_until
from released import (
    ADDRESS,
    HALF_DONE,
    RELEASES,
    SWEEP,
    expectations,
    observe,
    payouts,
    running_agent,
    running_node,
    unpack,
)

import forge_hub

#: The exit code of `forge audit verify` if it has found no fault, but some decisions need another release.
PARTLY_VERIFIED = 10
RECORDINGS = sorted(path.name for path in RELEASES.iterdir())
IS_FULL = os.environ.get("FORGE_FULL") == "1"
BUSY = [name for name in RECORDINGS if name.endswith("-busy")]


@pytest.fixture
def expected(recording: str) -> Any:
    return expectations(recording)


@pytest.fixture
def site(recording: str, tmp_path: Path) -> Iterator[Cluster]:
    unpack(recording, tmp_path)
    with Cluster(tmp_path) as cluster:
        cluster.make_current()
        yield cluster


def verify(site: Cluster, arguments: str) -> Any:
    done = site.run([FORGE, "audit", "verify", *arguments.split(), "-o", "json"])
    assert done.returncode in (0, PARTLY_VERIFIED), done.stdout + done.stderr
    return json.loads(done.stdout)


def every(hub: forge_hub.Client, path: str, field: str = "data", **query: Any) -> Iterator[Any]:
    while True:
        page = hub.request("GET", path, limit=50, **query)
        yield from page[field]
        if not page.get("next_page_token"):
            return
        query["page_token"] = page["next_page_token"]


def check_history(site: Cluster, hub: forge_hub.Client, expected: Any) -> None:
    """Check that every way of reading the past reaches back to the first event."""
    recorded = list(range(1, expected["last_index"] + 1))
    assert [event["index"] for event in every(hub, "/v1/log")][: len(recorded)] == recorded
    exported = [json.loads(line) for line in site.forge("audit export - -o ndjson").splitlines()]
    assert [event["index"] for event in exported[: len(recorded)]] == recorded

    journal = site.forge("ledger statement --journal -")
    assert "opening balances" not in journal
    for account in hub.request("GET", "/v1/ledger/accounts", all="true")["data"]:
        postings = re.findall(rf"(?m)^    {account['account']} +(\S+) credits$", journal)
        assert sum(map(Decimal, postings)) == Decimal(account["balance"]), account
        entries = every(hub, "/v1/ledger/statements", "entries", account=account["account"])
        assert sum(Decimal(entry["amount"]) for entry in entries) == Decimal(account["balance"]), account

    spent = sum(Decimal(job["credits"]["spent"]) for job in every(hub, "/v1/jobs"))
    assert sum(Decimal(row["charged"]) for row in every(hub, "/v1/ledger/spending")) == spent

    for name, job in expected["seen"]["jobs"].items():
        types = [event["type"] for event in every(hub, "/v1/events", subject=job["id"])]
        assert types[0] == "job.submitted", name
        report = site.json(f"audit job {name}")
        assert (report["result"], report["cost"]) == (job["result"], job["credits"]["spent"])
        assert bool(report["payments"]) == (Decimal(report["cost"]) > 0), name
    assert site.json("audit job pi")["shards"][0]["computed_by"]


def without_refund(balances: dict[str, str]) -> dict[str, Decimal]:
    merged: Counter[str] = Counter()
    for account, balance in balances.items():
        merged["hub and jobs" if account.startswith(("hub:", "job:")) else account] += Decimal(balance)
    return merged


def check_state(site: Cluster, hub: forge_hub.Client, expected: Any) -> None:
    seen, recorded = observe(site, hub), expected["seen"]
    if "payouts" in expected:
        # The hub has refunded the half-done job's shards from its own share, and the new plan reserves that amount.
        seen, recorded = (it | {"balances": without_refund(it["balances"])} for it in (seen, recorded))
    assert seen == recorded
    assert payouts(hub) == expected.get("payouts", [])


def check_contents(site: Cluster, hub: forge_hub.Client, expected: Any) -> None:
    check_state(site, hub, expected)
    check_history(site, hub, expected)
    # A backup decodes every record of a job or task.
    site.json("backup create later")
    site.json("audit export later.forge")
    verify(site, f"later.forge --head {expected['head']}")
    # A node would hide unreadable files by rebuilding them from the log, which the next format cannot do.
    messages = site.log(site.nodes[0])
    assert "corrupt" not in messages
    assert "rebuilding" not in messages


@pytest.mark.parametrize("recording", ["0.3.0", "0.3.0-to-0.4.0"])
def test_spending_is_refused_if_it_needs_pruned_events(site: Cluster, expected: Any) -> None:
    with Path("n1/node.toml").open("a") as settings:
        settings.write("\n[testing]\nsegment_events = 8\n")
    with running_node(site, "n1") as hub:
        names = (f"filler-{number}" for number in itertools.count())

        def is_pruned() -> bool:
            site.json(f"project create {next(names)}")
            site.run([FORGE, "audit", "prune", "--older-than", "0s", "--export", "old", "--yes"])
            return hub.request("GET", "/v1/log/pruning")["pruned_index"] > expected["last_index"]

        wait_until(is_pruned, "pruning")
        refused = site.run([FORGE, "ledger", "spending"])
        assert (refused.returncode != 0, refused.stdout) == (True, "")
        first_day = re.search(r"the spending from (\S+) onwards", refused.stderr)
        assert first_day, refused.stderr
        assert site.json(f"ledger spending --since {first_day[1]}")["data"] == []
        assert site.json("ledger spending --by job")["data"]


@pytest.mark.parametrize("recording", RECORDINGS)
def test_data_directory_keeps_its_contents_and_its_jobs_continue(site: Cluster, expected: Any) -> None:
    with running_node(site, "n1") as hub:
        check_contents(site, hub, expected)
        with running_agent(site):
            site.json("job resume unfinished")
            site.json(f"run --name again --reuse sweep --env MODE=test {SWEEP}")
            retry = site.json("job retry failed --failed --detach")["id"]
            site.json(f"job wait {retry}", code=3)
            site.json("job wait unfinished")
        for name in ("unfinished", "again"):
            assert hub.job(name).status()["result"]["digest"] == expected["seen"]["jobs"]["sweep"]["result"]
        for name in ("again", retry):
            assert hub.job(name).status()["progress"]["reused"] == 2


@pytest.mark.parametrize("recording", BUSY)
def test_half_done_job_of_a_changed_kind_is_planned_again_at_no_extra_charge(site: Cluster) -> None:
    with running_node(site, "n1") as hub, running_agent(site):
        site.json("job resume half")
        half = site.json("job wait half")
        site.json(f"{HALF_DONE} --name fresh")
        fresh = hub.job("fresh").status()
        assert hub.job("half").result() == hub.job("fresh").result()
        assert Decimal(half["credits"]["spent"]) <= Decimal(fresh["credits"]["spent"])
        report = site.json("audit job half")
        assert half["progress"]["total"] == report["total"] == len(report["shards"]) == fresh["progress"]["total"]
        assert all(shard["computed_by"] for shard in report["shards"])
        assert "job.replanned" in [event["type"] for event in every(hub, "/v1/events", subject=half["id"])]
        site.json("audit export later.forge")
    verify(site, "later.forge")


@pytest.mark.parametrize("recording", RECORDINGS)
def test_backup_is_verified_and_restored(site: Cluster, expected: Any) -> None:
    assert site.json("backup verify backups")["head"] == expected["head"]
    site.json(f"backup restore backups --data restored {ADDRESS}")
    with running_node(site, "restored") as hub:
        check_contents(site, hub, expected)


@pytest.mark.parametrize("recording", RECORDINGS)
def test_export_leads_to_the_same_digests_results_and_balances(site: Cluster, expected: Any) -> None:
    report = verify(site, "log.forge")
    assert report["head"] == expected["head"]
    checks = {checked["check"] for checked in report["ranges"]}
    if "hashed" not in checks:
        replayed = verify(site, "log.forge --results")
        # The state's encoding, and with it the digest, belongs to a format.
        fields = [field for field in expected["replayed"] if field != "state_digest" or checks == {"derived"}]
        assert [replayed[field] for field in fields] == [expected["replayed"][field] for field in fields]
    verify(site, "log.forge --write-json log.ndjson")
    *events, _ = map(json.loads, (site.folder / "log.ndjson").read_text().splitlines())
    assert [event["index"] for event in events] == list(range(1, expected["last_index"] + 1))


def test_events_of_every_built_in_kind_can_be_applied() -> None:
    """A node that has crashed applies them in the same way. The log has each kind of stage, with spot checks."""
    with Cluster() as site:
        report = verify(site, f"{RELEASES.parent}/golden/kinds-0.4.0.forge --results")
    assert [checked["check"] for checked in report["ranges"]] == ["folded"]
    assert len(report["jobs"]) == 7


@pytest.mark.parametrize("recording", ["0.4.0-busy"])
def test_state_that_is_rebuilt_after_a_crash_can_be_audited(site: Cluster) -> None:
    with running_node(site, "n1"):
        site.json("audit export later.forge")
    upgrade = verify(site, "later.forge")["upgrades"][-1]
    assert (upgrade["snapshot_compared"], upgrade["import_repeated"]) == (True, True)


def start_with_fault(site: Cluster, step: int, is_kill: bool) -> bool:
    """Start the node with `failing_disk.c`, and kill it once it is ready. Return whether the fault came first."""
    mark = site.folder / "failed"
    mark.unlink(missing_ok=True)
    variables = {"LD_PRELOAD": str(site.folder / "failing_disk.so"), "FAIL_AT": str(step), "FAIL_MARK": str(mark)}
    line = "hub start --no-create --data n1 --listen 127.0.0.1:0 -o json"
    site.spawn("faulty", [FORGE, *line.split()], variables | ({"FAIL_BY_KILL": "1"} if is_kill else {}))
    node = site.processes["faulty"]
    wait_until(lambda: mark.exists() or (site.folder / "faulty.out").read_text() or node.poll() is not None)
    has_failed = mark.exists()
    assert has_failed or node.poll() is None, site.log("faulty")
    if has_failed:
        # Let the node react to its full disk.
        with contextlib.suppress(subprocess.TimeoutExpired):
            node.wait(0.5)
    site.kill("faulty")
    return has_failed


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("is_kill", [True, False], ids=["killed", "full_disk"])
@pytest.mark.parametrize("recording", BUSY if IS_FULL else ["0.1.0-busy", "0.4.0-busy"])
def test_interrupted_import_loses_nothing(site: Cluster, expected: Any, is_kill: bool) -> None:
    source = Path(__file__).with_name("failing_disk.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "failing_disk.so", source], check=True)
    shutil.copytree("n1", "recorded")
    for step in itertools.count(1) if IS_FULL else (int(2.5**power) for power in itertools.count(2)):
        for folder in ("n1", "saved"):
            shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree("recorded", "n1")
        if not start_with_fault(site, step, is_kill):
            break
        with running_node(site, "n1") as hub:
            check_state(site, hub, expected)
            site.json("audit export later.forge")
        verify(site, f"later.forge --head {expected['head']}")
    assert step > 20, "the faults have missed the import"
