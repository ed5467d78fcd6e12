"""Finding, labelling and grouping jobs."""

from __future__ import annotations

import pytest

from forge_hub import Client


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
