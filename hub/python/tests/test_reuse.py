"""Results that a job takes over from earlier ones, which may be deleted afterwards."""

from __future__ import annotations

import os
from pathlib import Path

from forge_hub import Client


def test_retries_keep_scattered_batches_of_values_when_the_originals_are_deleted(host: Client, tmp_path: Path) -> None:
    def call(n: int) -> tuple[int, str, bytes]:
        if n % 8 == 7 and n >= int(limit.read_text()):
            raise ValueError(n)
        return n, os.environ["FORGE_JOB"], bytes(100_000 if n == 0 else 0)

    # The successes form more ranges than one event has room for.
    limit = tmp_path / "limit"
    limit.write_text("0")
    jobs = [host.map_async(call, range(9000), batch_size=50, logs=False).wait()]
    for fixed in (8000, 9000):
        limit.write_text(str(fixed))
        jobs.append(jobs[-1].retry().wait())
        host.request("DELETE", f"/v1/jobs/{jobs[-2].id}")
    values = host.job(jobs[-1].id).result()
    assert [value[:2] for value in values] == [(n, jobs[0 if n % 8 < 7 else 1 + n // 8000].id) for n in range(9000)]
    assert len(values[0][2]) == 100_000


def test_added_commands_are_reused_under_other_numbers(hub: Client) -> None:
    earlier = hub.run("echo {n}", each={"n": [1]}, open=True, unnumbered=True)
    for n in (2, 3):
        hub.run("echo {n}", each={"n": [n]}, job=earlier)
    job = hub.run("echo {n}", each={"n": [3, 0, 1, 2]}, reuse=earlier.close().wait(), unnumbered=True).wait()
    hub.request("DELETE", f"/v1/jobs/{earlier.id}")
    assert job.status()["tasks"]["reused"] == 3
    logs = [hub.request("GET", f"/v1/jobs/{job.id}/tasks/{task}/log")["data"] for task in range(4)]
    assert logs == ["3\n", "0\n", "1\n", "2\n"]
