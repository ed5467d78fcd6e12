"""This build reads what earlier releases have stored. `released.py` has recorded it in `tests/releases`.

If one of these tests fails, fix the build.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster import FORGE, Cluster
from released import ADDRESS, RELEASES, SWEEP, expectations, observe, running_agent, running_node, unpack

import forge_hub

#: The exit code of `forge audit verify` if it has found no fault, but some decisions need another release.
PARTLY_VERIFIED = 10
RECORDINGS = sorted(path.name for path in RELEASES.iterdir())
IMPORTABLE = [name for name in RECORDINGS if expectations(name)["format"] >= 3]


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


def check_contents(site: Cluster, hub: forge_hub.Client, expected: Any) -> None:
    assert observe(site, hub) == expected["seen"]
    # A backup decodes every record of a job or task.
    site.json("backup create later")
    site.json("audit export later.forge")
    verify(site, f"later.forge --head {expected['head']}")
    # A node would hide unreadable files by rebuilding them from the log, which the next format cannot do.
    messages = site.log(site.nodes[0])
    assert "corrupt" not in messages
    assert "rebuilding" not in messages


@pytest.mark.parametrize("recording", IMPORTABLE)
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


@pytest.mark.parametrize("recording", ["0.3.0", "0.3.0-to-0.4.0"])
def test_spending_says_that_it_starts_at_the_upgrade(site: Cluster) -> None:
    with running_node(site, "n1"):
        everything = site.run([FORGE, "ledger", "spending"], check=True)
        later = site.run([FORGE, "ledger", "spending", "--since", "2100-01-01"], check=True)
    assert "leave out what was spent before the upgrade from release 0.3.0" in everything.stderr
    assert "leave out" not in later.stderr


@pytest.mark.parametrize("recording", IMPORTABLE)
def test_backup_is_verified_and_restored(site: Cluster, expected: Any) -> None:
    assert site.json("backup verify backups")["head"] == expected["head"]
    site.json(f"backup restore backups --data restored {ADDRESS}")
    with running_node(site, "restored") as hub:
        check_contents(site, hub, expected)


@pytest.mark.parametrize("recording", [name for name in RECORDINGS if name not in IMPORTABLE])
def test_format_cannot_be_skipped(site: Cluster, expected: Any) -> None:
    for line in ("hub start --data n1", f"backup restore backups --data restored {ADDRESS}"):
        done = site.run([FORGE, *line.split()], timeout=60)
        assert done.returncode != 0
        assert expected["release"] in done.stderr


@pytest.mark.parametrize("recording", RECORDINGS)
def test_export_leads_to_the_same_digests_results_and_balances(site: Cluster, expected: Any) -> None:
    report = verify(site, "log.forge")
    assert report["head"] == expected["head"]
    is_same_format = all(checked["check"] != "hashed" for checked in report["ranges"])
    if is_same_format:
        replayed = verify(site, "log.forge --results")
        assert replayed["state_digest"] == expected["state"]
        assert {field: replayed[field] for field in expected["replayed"]} == expected["replayed"]
