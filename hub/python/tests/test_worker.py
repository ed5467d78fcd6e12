"""What a warm worker does with batches, crashes, limits and unusual values."""

from __future__ import annotations

import contextlib
import ctypes
import multiprocessing
import os
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import forge_hub


def rows(hub: forge_hub.Client, job: forge_hub.Job[Any]) -> list[dict[str, Any]]:
    return list(hub._transport.items(f"/v1/jobs/{job.id}/tasks", {}))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the memory limit")
def test_each_way_to_end_a_worker_fails_one_call_of_its_batch(hub: forge_hub.Client) -> None:
    def misbehave(how: str) -> str:
        if how == "exit":
            os._exit(0)
        elif how == "signal":
            ctypes.string_at(0)
        elif how == "out_of_memory":
            held = b"x" * (150 << 20)  # noqa: F841
        elif how == "out_of_disk":
            for name in "abc":
                Path(name).write_bytes(bytes(1 << 20))
        if how != "fine":
            signal.pause()
        return how

    items = ["fine", "exit", "fine", "signal", "out_of_memory", "fine", "out_of_disk", "fine"]
    job = hub.options(batch_size=len(items), memory="100M", disk="2M", logs=False).map_async(misbehave, items)
    assert [getattr(value, "code", value) for value in job.result(return_exceptions=True)] == items
    row = rows(hub, job)[items.index("out_of_memory")]
    assert row["cause"] == "out_of_memory" and row["peak_memory_bytes"] > 90e6


def test_time_limit_applies_to_each_call(hub: forge_hub.Client) -> None:
    values = hub.options(batch_size=3, time_limit="1s", return_exceptions=True).map(time.sleep, [0, 1000, 0])
    assert [getattr(value, "code", value) for value in values] == [None, "timeout", None]


def test_seeds_do_not_depend_on_the_batch_size(hub: forge_hub.Client) -> None:
    single, batched = (
        hub.options(batch_size=size, set={"seed": 5}).map(os.getenv, ["FORGE_SEED"] * 7) for size in (1, 3)
    )
    assert single == batched and len(set(single)) == 7
    assert hub.options(batch_size=3).map(os.getenv, ["FORGE_TASK"] * 4) == ["0", "1", "2", "3"]


def test_runs_of_scalars_keep_their_places_among_other_items(hub: forge_hub.Client) -> None:
    items = [[0], *range(1100), {"a": 1}, None, "text", (2,), 0.5]
    assert hub.options(batch_size=500).map(repr, items) == list(map(repr, items))


def test_large_items_and_values_arrive_intact(hub: forge_hub.Client) -> None:
    rng = np.random.default_rng(1)
    items = [np.asfortranarray(rng.random((rows, 100))) for rows in (0, 1, 400, 3000, 2, 1500)]
    for batch_size in (1, 4):
        for item, value in zip(items, hub.options(batch_size=batch_size).map(np.negative, items), strict=True):
            np.testing.assert_array_equal(value, -item)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("form", ["argument", "put", "global"])
def test_workers_map_one_file_that_they_cannot_change(hub: forge_hub.Client, form: str) -> None:
    def attack(array: Any) -> tuple[int, str, float]:
        lines = Path("/proc/self/maps").read_text().splitlines()
        *_, inode, path = next(line for line in lines if line.startswith(f"{array.ctypes.data:x}-")).split()
        descriptors = [each for each in Path("/proc/self/fd").iterdir() if os.path.realpath(each) == path]
        for target in [Path(path), *descriptors]:
            with contextlib.suppress(OSError):
                target.chmod(0o666)
            with contextlib.suppress(OSError), target.open("r+b") as file:
                file.write(bytes(8))
        return len(descriptors), inode, array[0]

    array = np.ones(1 << 18)
    script: dict[str, Any] = {"__name__": "__main__", "attack": attack, "array": array}
    exec("def use_global(_): return attack(array)", script)
    function = script["use_global"] if form == "global" else attack
    argument = {"argument": array, "put": hub.put(array), "global": None}[form]
    # Calls with different variables never share a worker.
    first, second = (hub.options(env={"WORKER": name}).submit(function, argument).result() for name in "ab")
    descriptor_count, inode, value = first
    assert descriptor_count > 0 and value == 1 and second[1:] == (inode, 1)


def test_writes_to_a_mapped_argument_reach_no_other_call(hub: forge_hub.Client) -> None:
    def increment(array: Any) -> float:
        array += 1
        return float(array.mean())

    arrays = [np.full(1 << 18, 1.0), np.full(1 << 18, 5.0)]
    assert hub.options(batch_size=3).map(increment, arrays * 3) == [2, 6] * 3


def test_value_beyond_the_scratch_space_fails_only_its_call(hub: forge_hub.Client) -> None:
    first, large, last = hub.options(batch_size=3, disk="2M", return_exceptions=True).map(bytes, [1, 5 << 20, 2])
    assert (first, last) == (bytes(1), bytes(2)) and "a value is limited to 2 MiB" in str(large)


def test_unpicklable_value_is_an_exception(hub: forge_hub.Client) -> None:
    with pytest.raises(Exception, match=r"cannot pickle the return value: .*lock"):
        hub.submit(lambda: threading.Lock()).result()


def test_only_numbers_and_small_flat_dictionaries_become_fields(hub: forge_hub.Client) -> None:
    flat = {"loss": np.float32(0.5), "n": np.int64(3), "bad": float("nan"), "name": "é"}
    job = hub.map_async(lambda value: value, [flat, {"a": [1]}, {1: 2}, {"a": "x" * 5000}, 7])
    job.result()
    expected = [{"loss": 0.5, "n": 3, "bad": "NaN", "name": "é"}, {}, {}, {}, {"result": 7}]
    assert [row["fields"] for row in rows(hub, job)] == expected


def test_output_of_c_code_belongs_to_its_task(hub: forge_hub.Client) -> None:
    job = hub.options(logs=False).map_async(lambda count: ctypes.CDLL(None).printf(b"x" * count), range(20))
    job.result()
    assert [row["stdout_bytes"] for row in rows(hub, job)] == list(range(20))


def test_forked_child_does_not_reply(hub: forge_hub.Client) -> None:
    def fork(number: int) -> int:
        return number if os.fork() and os.wait() else -1

    assert hub.options(batch_size=3).map(fork, range(3)) == [0, 1, 2]


def test_function_of_a_notebook_can_use_a_process_pool(hub: forge_hub.Client) -> None:
    notebook: dict[str, Any] = {"__name__": "__main__", "multiprocessing": multiprocessing}
    cell = """
def square(x):
    return x * x

def total(count):
    try:
        multiprocessing.Lock()
    except OSError:
        return None
    with multiprocessing.get_context("fork").Pool(2) as pool:
        return sum(pool.map(square, range(count)))
"""
    exec(cell, notebook)
    total = hub.submit(notebook["total"], 4).result()
    if total is None:
        pytest.skip("the sandbox has no /dev/shm")
    assert total == 14
