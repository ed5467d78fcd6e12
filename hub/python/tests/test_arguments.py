"""Arguments are copies at any size, travel once, and are shared only on request."""

from __future__ import annotations

import base64
import json
import os
import pickle
import random
import tracemalloc
import types
import zlib
from collections.abc import Callable
from typing import Any

import numpy
import pandas
import pytest

from forge_hub import Client, JobFailedError, LocalClient, UnpicklableError, local
from forge_hub.files import _blobs
from forge_hub.files._spool import Span, Spool, Writer
from forge_hub.functions import _shipping

rng = numpy.random.default_rng(0)
LARGE: dict[str, Callable[[], Any]] = {
    "text": lambda: rng.bytes(500_000).hex(),
    "transposed": lambda: rng.random((400, 500)).T,
    "strided": lambda: rng.random(200_000)[::2],
    "masked": lambda: numpy.ma.masked_less(rng.random(100_000), 0.5),
    "zeros": lambda: [0] * 400_000,
    "records": lambda: [{"id": n, "name": str(n)} for n in range(30_000)],
    "instances": lambda: [types.SimpleNamespace(weights=rng.random(size)) for size in [100, 3000] * 30],
    "frame": lambda: pandas.DataFrame({"x": rng.random(50_000), "name": list(map(str, range(50_000)))}),
}


@pytest.fixture
def uploads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of the uploads other than modules."""
    sizes, put = [], _blobs._put
    monkeypatch.setattr(_blobs, "_put", lambda *each: sizes.append(each[2] * ("modules" not in each[4])) or put(*each))
    return sizes


@pytest.mark.parametrize("kind", LARGE)
def test_large_argument_travels_once(hub: Client, uploads: list[int], kind: str) -> None:
    data = LARGE[kind]()
    items = [{"name": list(map(str, range(n))), "data": data} for n in range(8)]
    assert hub.map(lambda item: repr(item["data"][-3:]), items) == [repr(data[-3:])] * 8
    assert 0.7 < sum(uploads) / len(pickle.dumps(data)) < 1.2


def test_executor_sends_a_large_argument_once_but_notices_a_change(hub: Client, uploads: list[int]) -> None:
    array = numpy.zeros(200_000)
    with hub.executor(1) as pool:
        futures = [pool.submit(numpy.max, array) for _ in range(4)]
        array[-1] = 7
        futures += [pool.submit(numpy.max, array) for _ in range(4)]
    assert [future.result() for future in futures] == [0] * 4 + [7] * 4 and sum(uploads) == 2 * array.nbytes


def test_spool_restores_every_pickle() -> None:
    draw, writer = random.Random(1), Writer(Spool())
    fragment = pickle.dumps(list(range(30_000)), 5)[2:]
    common = [fragment, fragment[: 9 + int.from_bytes(fragment[1:9], "little")], "é" * 70_000, [0] * 50_000, None]
    common += [[draw.random() for _ in range(size)] for size in (3, 2000, 7281, 20_000)] + [bytearray(65_536)]
    for _ in range(300):
        value = [draw.choice([*common, draw.randbytes(draw.randrange(70_000))]) for _ in range(draw.randrange(5))]
        pickle.dump(value, writer, 5)
        parts = [part.piece[part.start : part.end] if isinstance(part, Span) else part for part in writer.take()[0]]
        assert pickle.loads(b"".join(parts)) == value


@pytest.mark.parametrize("size", [10, 5000, 300_000])
def test_each_call_gets_its_own_copy(hub: Client, size: int) -> None:
    array, rows, captured = numpy.zeros(size), [0] * size, numpy.zeros(size)

    array.setflags(write=False)

    def change(first: Any, same: Any, equal: Any, rows: list[int]) -> list[int]:
        for each in (first, equal, rows, captured):
            each[-1] += 1
        return [int(each[-1]) for each in (first, same, equal, rows, captured)]

    assert (
        hub.options(batch_size=5).map(change, [array] * 5, [array] * 5, [array.copy()] * 5, [rows] * 5) == [[1] * 5] * 5
    )


def test_function_and_arguments_keep_their_identities(hub: Client) -> None:
    degrees = {object(): n for n in range(3)}
    assert hub.map(degrees.get, degrees) == [0, 1, 2]


def test_generator_may_reuse_its_buffer(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_shipping, "OBJECTS_MAX", 1)
    buffer = numpy.empty(200_000)
    assert hub.map(numpy.max, (buffer.fill(n % 3) or buffer for n in range(6))) == [0, 1, 2] * 2
    assert hub.map(lambda _: buffer[0], (buffer.fill(n) for n in range(3))) == [0, 1, 2]


def test_shared_value_is_a_read_only_snapshot_that_a_worker_loads_once(hub: Client) -> None:
    class Token:
        def __reduce__(self) -> Any:
            return os.urandom, (8,)

    value = {"token": Token(), "small": numpy.zeros(2), "large": numpy.zeros(200_000)}
    ref: Any = hub.put(value)
    value.clear()
    tokens = [*hub.map(lambda model: model["token"], [ref] * 6), *hub.map(lambda _: ref["token"], range(6))]
    assert len(set(tokens)) <= 2
    errors = hub.options(return_exceptions=True).map(lambda name: ref[name].fill(1), ["small", "large"])
    assert all("read-only" in str(error) for error in errors), errors


def test_job_stands_for_its_result(hub: Client, uploads: list[int]) -> None:
    large, many = hub.submit(bytes, 3 << 20), hub.options(batch_size=50).map_async(str, range(300))
    both = hub.submit(lambda data, named: (len(data), named["many"]), large, {"many": many})
    with hub.executor(1) as pool:
        assert pool.submit(abs, -1).result() == 1
        assert pool.submit(list, both).result() == [3 << 20, list(map(str, range(300)))]
    assert sum(uploads) < 20_000
    with pytest.raises(UnpicklableError, match=r"pass its `result\(\)`"):
        hub.submit(abs, hub.kinds.monte_carlo("pi", samples=100))


def test_large_values_stay_in_their_blobs_and_outlive_their_job(hub: Client) -> None:
    sizes = [10, 5000, 2 << 20, 3 << 20, 20]
    values = hub.options(batch_size=1).map_async(os.urandom, sizes)
    reader = hub.submit(lambda parts: list(map(zlib.crc32, parts)), values)
    assert reader.result() == list(map(zlib.crc32, values.result()))
    hub.request("DELETE", f"/v1/jobs/{values.id}")
    invocation = hub.request("GET", f"/v1/jobs/{reader.id}/tasks/0/invocation")
    parts = json.loads(invocation["inline_inputs"][".forge/call.json"])["arguments"][values.id]
    mebibytes = {file["digest"]: file["bytes"] >> 20 for file in invocation["inputs"] if file.get("digest")}
    assert [mebibytes[part] for part in parts] == [0, 2, 3, 0]


def test_call_runs_where_its_large_argument_was_computed() -> None:
    with local(task_agents=3, isolate=True) as hub:
        values = [hub.submit(os.urandom, 30 << 20) for _ in range(3)]
        producers = [hub.request("GET", f"/v1/jobs/{job.wait().id}/tasks/0")["agent"] for job in values]
        readers = [hub.submit(len, value).wait() for value in values]
        assert [hub.request("GET", f"/v1/jobs/{job.id}/tasks/0")["agent"] for job in readers] == producers


def test_job_of_another_project_is_no_argument(hub: LocalClient) -> None:
    secret, project = hub.submit(str, "secret").wait(), hub.request("POST", "/v1/projects", {"name": "curious"})["id"]
    key = hub.request("POST", "/v1/keys", {"project": project, "label": "x", "scopes": ["jobs:read", "jobs:write"]})
    spec = secret.status()["request"]["spec"] | {"modules": None, "argument_jobs": [secret.id]}
    for name in ("function", "items"):
        pickled = hub._transport.request("GET", f"/v1/blobs/{spec[name]}").data
        spec[name] = {"base64": base64.b64encode(pickled).decode()}
    with Client(hub.url, key["key"]) as other, pytest.raises(JobFailedError, match="not a Python job of this project"):
        other.job(
            other.request("POST", "/v1/jobs", {"kind": "python", "spec": spec, "allow_wait": True})["id"]
        ).result()


def test_neither_inputs_nor_results_are_held_in_memory(hub: Client) -> None:
    tracemalloc.start()
    try:
        job = hub.map_async(bytes.upper, (os.urandom(1_500_000) for _ in range(30)))
        total, (_, peak) = sum(len(value) for _, value in job.as_completed()), tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert total == 45_000_000 and peak < total / 3
