"""Measures calls of a trivial Python function against Ray and Dask, each with two workers of one core.

    FORGE=target/dist/forge CALLS=100000 python simulations/benches/python_calls.py [forge] [ray] [dask]

Needs `requirements.txt`; a missing peer is reported as skipped. Every tool is called in its default way,
on warm workers, one tool at a time. Ray and Dask then schedule each call, while `hub.map` batches them, so the peers
are also measured with batches of the same size made by hand. Only Forge Hub records the results durably and runs the
calls in a sandbox. Prints NDJSON.
"""

import contextlib
import importlib.util
import json
import logging
import os
import statistics
import sys
import time
from pathlib import Path

os.environ["FORGE"] = os.path.abspath(os.environ.get("FORGE", "target/dist/forge"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "hub/python"))

CALLS = int(os.environ.get("CALLS", 100_000))
SINGLE_CALLS = min(CALLS, 200)
WARM_UP_CALLS = min(CALLS, 100)
BATCH_SIZE = -(-CALLS // 4096)
WORKERS = 2


def increment(x):
    return x + 1


def increment_all(batch):
    return [x + 1 for x in batch]


def interpreter(_):
    """Returns a random name that a process keeps."""
    return vars(sys).setdefault("bench_name", os.urandom(8).hex())


# Each tool yields its `map` and its single call.


@contextlib.contextmanager
def forge():
    import forge_hub

    with forge_hub.local(slots=WORKERS) as hub:
        yield lambda f, items: hub.map(f, items, progress=False), lambda f, x: hub.submit(f, x).result(progress=False)


@contextlib.contextmanager
def ray():
    import ray

    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    ray.init(num_cpus=WORKERS, include_dashboard=False, logging_level=logging.ERROR, log_to_driver=False)
    remote = {f: ray.remote(f).remote for f in (increment, increment_all, interpreter)}
    try:
        yield lambda f, items: ray.get([remote[f](x) for x in items]), lambda f, x: ray.get(remote[f](x))
    finally:
        ray.shutdown()


@contextlib.contextmanager
def dask():
    from distributed import Client

    with Client(n_workers=WORKERS, threads_per_worker=1, dashboard_address=None, silence_logs=logging.ERROR) as client:
        yield (
            lambda f, items: client.gather(client.map(f, items, pure=False)),
            lambda f, x: client.submit(f, x, pure=False).result(),
        )


def report(**figures):
    rounded = {name: round(value, 3) if isinstance(value, float) else value for name, value in figures.items()}
    print(json.dumps(rounded), flush=True)


def timed(function, *arguments):
    started = time.perf_counter()
    return function(*arguments), time.perf_counter() - started


def measure(tool):
    """Reports a tool's figures, and returns the wall time of its map."""
    name, items, expected = tool.__name__, range(CALLS), list(range(1, CALLS + 1))
    with tool() as (map_, call):
        map_(increment, range(WARM_UP_CALLS))
        names, seconds = zip(*(timed(call, interpreter, n) for n in range(SINGLE_CALLS)))
        ms = sorted(1000 * each for each in seconds)
        latency = dict(median_ms=statistics.median(ms), p95_ms=ms[int(0.95 * len(ms))])
        report(bench="single call", tool=name, calls=SINGLE_CALLS, interpreters=len(set(names)), **latency)
        assert tool is not forge or len(set(names)) <= WORKERS, "a single call started an interpreter"

        values, wall_s = timed(map_, increment, items)
        assert values == expected
        report(bench="map", tool=name, calls=CALLS, wall_s=wall_s, calls_per_s=round(CALLS / wall_s))

        if tool is not forge:
            batches = [items[start : start + BATCH_SIZE] for start in items[::BATCH_SIZE]]
            values, batched_s = timed(map_, increment_all, batches)
            assert [value for batch in values for value in batch] == expected
            report(bench="map, batched by hand", tool=name, calls=CALLS, batch_size=BATCH_SIZE, wall_s=batched_s)
    return wall_s


def main():
    walls = {}
    for tool, module in ((forge, "forge_hub"), (ray, "ray"), (dask, "distributed")):
        if tool.__name__ not in (sys.argv[1:] or [tool.__name__]):
            continue
        if importlib.util.find_spec(module):
            walls[tool] = measure(tool)
        else:
            report(bench="map", tool=tool.__name__, skipped=True)
    # A smaller map has too few calls in each batch to be held to this.
    if forge in walls and CALLS >= 100_000:
        assert walls[forge] == min(walls.values()), "a peer was faster"


if __name__ == "__main__":
    main()
