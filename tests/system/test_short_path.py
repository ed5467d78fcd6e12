"""What a small job waits for: how many commits in a row, counted on a node that needs a permit for each."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from cluster import WAIT_SECONDS_MAX, Cluster, wait_until

import forge_hub

#: What a node commits on a timer, whatever its clients do.
PERIODIC = {"agents.observed", "attempts.observed", "clock.read", "leases.renewed", "results.signed", "state.rooted"}


class GatedDisk(Cluster):
    def launcher(self, name: str | None) -> list[str]:
        if name != "n1":
            return []
        files = {"LD_PRELOAD": "gated_sync.so", "SYNC_LOG": "syncs", "SYNC_PERMIT": "permit"}
        return ["env", *(f"{variable}={self.folder / file}" for variable, file in files.items())]

    def events_after(self, index: int) -> list[Any]:
        return list(self.get(f"/v1/events?after={index}&limit=200")["data"])

    def permit_commit(self, last_index: int) -> list[Any]:
        """Let the journal sync once, and return the events after `last_index`."""
        (self.folder / "permit").touch()
        return list(wait_until(lambda: self.events_after(last_index), "a commit"))

    def count_commits(self, action: Callable[[], object], awaited: str, blob_count: int = 0) -> int:
        """Count the commits up to the `awaited` event. `action` must wait only for those, and for some new blobs."""
        # The first time, there are files to upload.
        action()
        self.forge("job wait last")
        syncs = self.folder / "syncs"
        syncs.touch()
        events = self.events_after(0)[-1:]
        with ThreadPoolExecutor() as threads:
            done = threads.submit(action)
            try:
                while all(event["type"] != awaited for event in events[1:]):
                    assert not done.done(), f"{done} has not waited for {awaited}"
                    events += self.permit_commit(events[-1]["index"])
                done.result(WAIT_SECONDS_MAX)
                synced = syncs.read_text()
            finally:
                syncs.unlink()
        indices = {event["index"] for event in events[1:] if event["type"] not in PERIODIC}
        exported = map(json.loads, self.forge("audit export -o ndjson -").splitlines())
        count = len({event["batch"] for event in exported if event.get("index") in indices})
        # With fewer syncs, the job would have run or its value been reported before it was durable.
        assert synced.count("raft.journal") >= count
        assert synced.count("/blobs/incoming/") == blob_count
        return count


@pytest.fixture
def gated() -> Iterator[GatedDisk]:
    with GatedDisk() as cluster:
        source = Path(__file__).with_name("gated_sync.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", cluster.folder / "gated_sync.so", source], check=True)
        cluster.start()
        cluster.add_agent()
        cluster.make_current()
        yield cluster


def test_call_waits_for_three_commits(gated: GatedDisk, tmp_path: Path) -> None:
    # Calls get a listing of the current folder, and that of the cluster keeps changing.
    os.chdir(tmp_path)
    with forge_hub.Client() as hub:

        def call() -> None:
            assert hub.options(packages=False).submit(abs, -1).result() == 1

        # The value has to be erasable, so it is stored and recorded as a blob before its result.
        assert gated.count_commits(call, "result.accepted", blob_count=1) == 3


def test_command_waits_for_three_commits(gated: GatedDisk) -> None:
    assert gated.count_commits(lambda: gated.forge("run -- true"), "job.succeeded") == 3


def test_deleted_modules_are_sent_again_and_leave_nothing_behind() -> None:
    with forge_hub.local(cpus=1) as hub:
        for size in (2 << 20, 3 << 20):
            job = hub.submit(len, bytes(size))
            assert job.result() == size
            job.delete()
            assert hub.request("GET", "/v1/blobs")["data"] == []
