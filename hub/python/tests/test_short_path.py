"""What a small job waits for: how many commits in a row, counted on a node whose syncs are slow."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from cluster import Cluster, wait_until

import forge_hub

#: A node also commits of its own accord, for example an agent's load. Such a commit can only add to a count.
TRIES_MAX = 10
QUIET_SECONDS = 0.6


class SlowDisk(Cluster):
    def launcher(self, name: str | None) -> list[str]:
        if name != "n1":
            return []
        return ["env", f"LD_PRELOAD={self.folder}/slow_sync.so", f"SYNC_LOG={self.folder}/syncs"]

    def syncs_during(self, action: Callable[[], object]) -> list[str]:
        """Return the files that the node syncs before `action` returns, other than those that it never waits for."""
        log = self.folder / "syncs"
        log.touch()
        wait_until(lambda: time.time() - log.stat().st_mtime > QUIET_SECONDS, "the node to be idle")
        log.write_text("")
        action()
        return [path for path in log.read_text().splitlines() if not path.endswith(".redb")]

    def fewest_syncs(self, action: Callable[[], object], expected: int) -> list[str]:
        tries = []
        for _ in range(TRIES_MAX):
            tries.append(self.syncs_during(action))
            if len(tries[-1]) <= expected:
                break
        return min(tries, key=len)


@pytest.fixture
def slow() -> Iterator[SlowDisk]:
    with SlowDisk() as cluster:
        source = Path(__file__).with_name("slow_sync.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", cluster.folder / "slow_sync.so", source], check=True)
        cluster.start()
        cluster.add_agent()
        cluster.make_current()
        yield cluster


def test_call_waits_for_two_commits(slow: SlowDisk) -> None:
    with forge_hub.Client() as hub:

        def call() -> None:
            assert hub.options(packages=False).submit(abs, -1).result() == 1

        call()
        syncs = slow.fewest_syncs(call, 2)
    # With fewer, the job would have run or its value been reported before it was durable.
    assert len(syncs) == 2, syncs


def test_command_waits_for_three_commits(slow: SlowDisk) -> None:
    slow.forge("run -- true")
    syncs = slow.fewest_syncs(lambda: slow.forge("run -- true"), 3)
    assert len(syncs) == 3, syncs


def test_deleted_modules_are_sent_again_and_leave_nothing_behind() -> None:
    with forge_hub.local(cpus=1) as hub:
        for size in (2 << 20, 3 << 20):
            job = hub.submit(len, bytes(size))
            assert job.result() == size
            job.delete()
            assert hub.request("GET", "/v1/blobs")["data"] == []
