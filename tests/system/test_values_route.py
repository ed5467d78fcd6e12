"""The REST API of the `python` kind, with specs and frames that are written and read by hand, as its reference says."""

from __future__ import annotations

import base64
import itertools
import pickle
import struct
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import pytest

import forge_hub
from forge_hub.errors import ForgeError


class Frame(NamedTuple):
    task: int
    status: int
    printed: int
    records: list[tuple[int, Any]]


def submit(hub: forge_hub.Client, function: Callable[..., Any], items: Sequence[Any], **settings: Any) -> str:
    pickles = [pickle.dumps(item) for item in items]
    offsets = itertools.accumulate(map(len, pickles), initial=0)
    index = struct.pack(f"<{len(items) + 2}Q", len(items), *offsets)
    spec = {
        "python": f"3.{sys.version_info.minor}",
        "function": {"base64": base64.b64encode(pickle.dumps(function)).decode()},
        "items": {"base64": base64.b64encode(index + b"".join(pickles)).decode()},
        **settings,
    }
    body = {"kind": "python", "spec": spec, "requirements": {"memory_bytes": 256 << 20}}
    return str(hub.request("POST", "/v1/jobs", body)["id"])


def page(hub: forge_hub.Client, job: str, token: str | None, wait: float) -> tuple[list[Frame], str | None]:
    response = hub._transport.request("GET", f"/v1/jobs/{job}/values", query={"page_token": token}, wait=wait)
    data, frames = response.data, []
    while data:
        first, count, status, printed, size = struct.unpack_from("<IIBBQ", data)
        value, data, records = data[18 : 18 + size], data[18 + size :], []
        while value:
            kind, size = struct.unpack_from("<BQ", value)
            records.append((kind, pickle.loads(value[9 : 9 + size])))
            value = value[9 + size :]
        frames.extend(Frame(first + at, status, printed, records[at : at + 1]) for at in range(count))
    return frames, response.headers.get("Forge-Next-Page-Token")


def pages(hub: forge_hub.Client, job: str) -> list[list[Frame]]:
    frames, token = page(hub, job, None, 60)
    found = [frames]
    while token:
        frames, token = page(hub, job, token, 60)
        found.append(frames)
    return found


def test_single_call_takes_one_request(hub: forge_hub.Client) -> None:
    assert pages(hub, submit(hub, print, ["hello"])) == [[Frame(0, 0, 1, [(0, None)])]]


def test_pages_are_bounded_and_have_every_value_once(hub: forge_hub.Client) -> None:
    sizes = [1, 300, *[700_000] * 5, 3_000_000, 2]
    job = submit(hub, bytes, sizes)
    hub.request("GET", f"/v1/jobs/{job}", wait="60s")
    found = pages(hub, job)
    frames = sorted(frame for frames in found for frame in frames)
    assert [(frame.task, frame.records == [(0, bytes(sizes[frame.task]))]) for frame in frames] == [
        (task, True) for task in range(len(sizes))
    ]
    assert all(sum(sizes[frame.task] for frame in frames[:-1]) < 2 << 20 for frames in found)
    assert 7 in [frames[-1].task for frames in found], "a large value ends its page"


def test_stored_tally_gives_the_same_summary_and_failures(hub: forge_hub.Client) -> None:
    failing = list(range(7, 3000, 130))
    items = ["x" if task in failing else "1" for task in range(3000)]
    job = hub.options(batch_size=100).map_async(int, items).id
    pages(hub, job)
    # The first request stores the tally, and the others read it.
    counted, stored = (hub.request("GET", f"/v1/jobs/{job}/tasks/summary") for _ in range(2))
    assert counted == stored
    assert [(group["count"], group["tasks"]) for group in stored["failures"]] == [(len(failing), failing[:10])]
    assert stored["by_assurance"] == {"unchecked": 3000}
    for query, expected in ("state=failed", failing), ("cause=exception&order=desc&limit=3", failing[:-4:-1]):
        assert [task["task"] for task in hub.request("GET", f"/v1/jobs/{job}/tasks?{query}")["data"]] == expected


def test_failed_batch_keeps_its_other_values_and_exceptions_are_grouped_by_type(hub: forge_hub.Client) -> None:
    job = submit(hub, int, ["1", "2", "x", "4", "5", None, "y"], batch_size=2)
    frames = sorted(frame for frames in pages(hub, job) for frame in frames)
    assert [frame.status for frame in frames] == [0, 0, 1, 0, 0, 1, 1]
    calls = [value if status == 0 else value[0] for frame in frames for status, value in frame.records]
    assert calls == [1, 2, "ValueError", 4, 5, "TypeError", "ValueError"]

    groups = hub.request("GET", f"/v1/jobs/{job}/tasks/summary")["failures"]
    assert [(group["cause"], group["detail"].split(":")[0], group["tasks"]) for group in groups] == [
        ("exception", "raised ValueError", [2, 6]),
        ("exception", "raised TypeError", [5]),
    ]
    task = hub.request("GET", f"/v1/jobs/{job}/tasks/6")
    assert (task["cause"], task["exit_code"]) == ("exception", None)

    hub.request("GET", f"/v1/jobs/{job}", wait="60s")
    retry = hub.request("POST", f"/v1/jobs/{job}/retry", {"failed_only": True})["id"]
    again = [frame for frames in pages(hub, retry) for frame in frames]
    assert sorted(again[:4]) == [frame for frame in frames if frame.status == 0], "the reused values come first"
    assert sorted(frame.task for frame in again) == list(range(7))


def test_values_of_a_cancelled_job_end(hub: forge_hub.Client) -> None:
    job = submit(hub, time.sleep, [0, 600])
    frames, token = page(hub, job, None, 60)
    assert frames == [Frame(0, 0, 0, [(0, None)])]
    assert page(hub, job, token, 0.01) == ([], token)
    hub.request("POST", f"/v1/jobs/{job}/cancel", {})
    assert page(hub, job, token, 60) == ([], None)


def test_other_kinds_have_no_values(hub: forge_hub.Client) -> None:
    job = hub.request("POST", "/v1/jobs", {"kind": "null", "spec": {"shards": 1}})["id"]
    with pytest.raises(ForgeError, match="has no values, because its kind is `null`"):
        page(hub, job, None, 60)
