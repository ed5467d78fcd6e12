"""Finding, labelling and grouping jobs."""

from __future__ import annotations

import pytest

from forge_hub import Client, ConflictError, NotFoundError


def test_finished_job_is_labelled_and_found(hub: Client) -> None:
    def rare_function() -> None:
        pass

    job = hub.submit(rare_function).wait()
    job.update(name="kept", labels={"paper": 2027, "draft": "yes"})
    job.update(labels={"draft": None})
    assert "draft" not in job.status()["labels"]
    assert [found.id for found in hub.jobs(owner="self", command="rare_func", labels={"paper": "2027"})] == [job.id]
    with pytest.raises(TypeError, match="unknown filter `user`"):
        hub.jobs(user="anna")  # type: ignore[call-arg]


def test_group_is_cancelled_and_deleted_as_one(hub: Client) -> None:
    done = hub.options(group="fits").map_async(abs, [-1]).wait()
    waiting = hub.options(group="fits", regions="nowhere", allow_wait=True).run(["true"])
    group = hub.group("fits")
    assert [job.id for job in group.jobs()] == [done.id, waiting.id]
    with pytest.raises(ConflictError, match="1 active job"):
        group.delete()
    group.cancel()
    assert group.counts() == {"succeeded": 1, "cancelled": 1}
    group.delete()
    for name in ("fits", ""):
        with pytest.raises(NotFoundError):
            hub.group(name)
