"""Python calls on two workers: forge_hub.local(), Ray, dask.distributed and loky, one after the other.

    FORGE=target/dist/forge python simulations/benches/python_patterns.py [--seconds 280] [--case CASE]... [SYSTEM ...]

Needs `requirements.txt`, and prints NDJSON. Only Forge Hub records the results durably. Each system gets a process of its own
and an equal share of the time that is left, so a run never takes much longer than --seconds. A case that does not
finish within that share is printed with an "error". Every result is checked.

Each system is used as its manual recommends: ray.put and Client.scatter for the shared array, and an initializer for
loky, all inside the timed part. Ray has no Executor, so its "submit" is f.remote(). "map_trivial" is the plain map, and
"map_trivial_batched" maps a function that loops over 100 items. Only Forge Hub runs "map_trivial_batch_size", whose
tasks also have 100 items, but give each its own outcome. "cpu_s" covers the client and all of its descendants.

The last lines compare Forge Hub with its targets: no case takes over 1.25 times as long as with Dask (twice for
large results), and the batched map at most 1.5 times as long as with Ray. One call, and a map of 16, cost no more
CPU time than with Dask. "ratio" and "met" are null if either system has no correct result.
"""

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import threading
import time
from importlib import metadata
from pathlib import Path

from rig import cpu_seconds, forge

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "hub/python"))

WORKERS = 2
BATCH = 100
FULL = dict(
    calls=200, submits=2000, items=20000, sleep=1.0, shared_mb=100, sharers=50, results=20, result_mb=20, rounds=50
)
TINY = dict(calls=5, submits=20, items=200, sleep=0.05, shared_mb=2, sharers=4, results=2, result_mb=1, rounds=2)


def out(**figures):
    print(json.dumps(figures | {"load": round(os.getloadavg()[0], 2)}), flush=True)


def version(name):
    return forge("--version") if name == "forge" else metadata.version(name)


def increment(x):
    return x + 1


def increment_all(xs):
    return [x + 1 for x in xs]


def nap(seconds):
    time.sleep(seconds)
    return seconds


def warm_up(seconds):
    import numpy  # noqa: F401

    time.sleep(seconds)
    return os.getpid()


def sample(array, i):
    return float(array[i::1000].sum())


def noise(seed_and_length):
    import numpy

    seed, length = seed_and_length
    return numpy.random.default_rng(seed).random(length)


class System:
    def call(self, function, x):
        return self.pool.submit(function, x).result()

    def submit_each(self, function, xs):
        return [future.result() for future in [self.pool.submit(function, x) for x in xs]]

    def increment_batched(self, xs):
        batches = self.map(increment_all, [xs[i : i + BATCH] for i in range(0, len(xs), BATCH)])
        return [value for batch in batches for value in batch]


class Forge(System):
    def __init__(self):
        import forge_hub

        self.hub = forge_hub.local(cpus=WORKERS)
        self.pool = self.hub.executor()
        self.close = self.hub.close

    def call(self, function, x):
        return self.hub.submit(function, x).result(progress=False)

    def map(self, function, xs):
        return self.hub.options(progress=False).map(function, xs)

    def increment_with_batch_size(self, xs):
        return self.hub.options(batch_size=BATCH, progress=False).map(increment, xs)

    def share(self, array, xs):
        return self.hub.options(progress=False).map(sample, [array] * len(xs), xs)


class Ray(System):
    def __init__(self):
        os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
        import functools

        import ray

        ray.init(
            num_cpus=WORKERS,
            include_dashboard=False,
            object_store_memory=1 << 30,
            log_to_driver=False,
            _node_ip_address="127.0.0.1",
            configure_logging=False,
        )
        self.ray, self.remote, self.close = ray, functools.cache(ray.remote), ray.shutdown

    def call(self, function, x):
        return self.ray.get(self.remote(function).remote(x))

    def map(self, function, xs):
        return self.ray.get([self.remote(function).remote(x) for x in xs])

    submit_each = map

    def share(self, array, xs):
        reference = self.ray.put(array)
        return self.ray.get([self.remote(sample).remote(reference, x) for x in xs])


class Dask(System):
    def __init__(self):
        from distributed import Client

        self.client = Client(
            n_workers=WORKERS,
            threads_per_worker=1,
            host="127.0.0.1",
            dashboard_address=None,
            silence_logs=50,
            scheduler_kwargs={"dashboard_address": "127.0.0.1:0"},
        )
        self.pool = self.client.get_executor(pure=False)
        self.close = self.client.shutdown

    def call(self, function, x):
        return self.client.submit(function, x, pure=False).result()

    def map(self, function, xs):
        return self.client.gather(self.client.map(function, xs, pure=False))

    def share(self, array, xs):
        reference = self.client.scatter(array, broadcast=True, hash=False)
        return self.client.gather(self.client.map(sample, [reference] * len(xs), xs, pure=False))


class Loky(System):
    def __init__(self):
        import loky

        self.new_pool = loky.ProcessPoolExecutor
        self.pool = self.new_pool(WORKERS)
        self.close = self.pool.shutdown

    def map(self, function, xs):
        return list(self.pool.map(function, xs))

    def share(self, array, xs):
        with self.new_pool(WORKERS, initializer=lambda a: setattr(sys, "shared", a), initargs=(array,)) as pool:
            return list(pool.map(lambda x: sample(sys.shared, x), xs))


# The quickest first, so that the slowest gets the time that they leave.
SYSTEMS = {"loky": Loky, "forge": Forge, "ray": Ray, "dask": Dask}
CASES = [
    "startup",
    "single_call",
    "rounds_of_16",
    "skewed",
    "shared_array",
    "large_results",
    "executor_submits",
    "map_trivial_batched",
    "map_trivial_batch_size",
    "map_trivial",
]
FORGE_ONLY_CASES = {"map_trivial_batch_size"}
# A case, a metric, a peer, and the highest acceptable ratio of Forge Hub's figure to that peer's.
TARGETS = [
    *((case, "seconds", "dask", 2 if case == "large_results" else 1.25) for case in CASES if case not in FORGE_ONLY_CASES),
    ("map_trivial_batched", "seconds", "ray", 1.5),
    ("single_call", "cpu_s", "dask", 1),
    ("rounds_of_16", "cpu_s", "dask", 1),
]


def measure(name, size, cases):
    def timed(case, work, is_right, details=dict):
        if case not in cases:
            return None
        cpu, start = cpu_seconds(os.getpid()), time.perf_counter()
        value = work()
        seconds, cpu = time.perf_counter() - start, cpu_seconds(os.getpid()) - cpu
        out(
            peer=name,
            case=case,
            seconds=round(seconds, 4),
            cpu_s=round(cpu, 2),
            right=bool(is_right(value)),
            **details(),
        )
        return value

    def repeated(case, count, work, expected):
        laps = []

        def lap():
            start = time.perf_counter()
            value = work()
            laps.append(time.perf_counter() - start)
            return value

        timed(
            case,
            lambda: [lap() for _ in range(count)],
            lambda values: values == [expected] * count,
            lambda: dict(
                n=count,
                p50_ms=round(statistics.median(laps) * 1e3, 2),
                p99_ms=round(sorted(laps)[round(0.99 * (count - 1))] * 1e3, 2),
            ),
        )

    def counting(case, count, work):
        timed(
            case,
            lambda: work(list(range(count))),
            lambda values: values == list(range(1, count + 1)),
            lambda: dict(n=count),
        )

    def start():  # From the import to the first result.
        system = SYSTEMS[name]()
        return system, system.call(increment, 1)

    system, _ = timed("startup", start, lambda got: got[1] == 2, lambda: dict(version=version(name)))
    try:
        import numpy

        system.map(warm_up, [0.3] * 2 * WORKERS)
        repeated("single_call", size["calls"], lambda: system.call(increment, 1), 2)
        repeated("rounds_of_16", size["rounds"], lambda: system.map(increment, list(range(16))), list(range(1, 17)))

        # The slow items are neighbours and follow quick ones, which is the worst case for batching and prefetching.
        naps = [seconds * size["sleep"] for seconds in [0.01] * 24 + [2, 2, 0.5, 0.5] + [0.01] * 12]
        timed(
            "skewed",
            lambda: system.map(nap, naps),
            lambda values: values == naps,
            lambda: dict(n=len(naps), ideal_s=round(sum(naps) / WORKERS, 3)),
        )

        array, offsets = noise((0, size["shared_mb"] * 125_000)), list(range(size["sharers"]))
        timed(
            "shared_array",
            lambda: system.share(array, offsets),
            lambda values: numpy.allclose(values, [sample(array, i) for i in offsets], rtol=1e-12),
            lambda: dict(n=len(offsets), mb=size["shared_mb"]),
        )

        wanted = [(seed + 1, size["result_mb"] * 125_000) for seed in range(size["results"])]
        timed(
            "large_results",
            lambda: system.map(noise, wanted),
            lambda values: all(numpy.array_equal(a, noise(b)) for a, b in zip(values, wanted, strict=True)),
            lambda: dict(n=len(wanted), mb_each=size["result_mb"]),
        )

        counting("executor_submits", size["submits"], lambda xs: system.submit_each(increment, xs))
        counting("map_trivial_batched", size["items"], system.increment_batched)
        if name == "forge":
            counting("map_trivial_batch_size", size["items"], system.increment_with_batch_size)
        counting("map_trivial", size["items"], lambda xs: system.map(increment, xs))
    finally:
        system.close()


def supervise(name, seconds, is_tiny, cases):
    """Measure one system in a process group of its own, and stop that group when its time is up.

    Returns the figures of each case whose result was correct.
    """
    if name != "forge":
        cases = [case for case in cases if case not in FORGE_ONLY_CASES]
    command = [sys.executable, __file__, "--child", name, *(["--tiny"] if is_tiny else [])]
    command += [f"--case={case}" for case in cases]
    child = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True)
    missing = list(cases)
    last = [time.monotonic()]
    times = {}

    def relay():
        for line in child.stdout:
            if line.startswith('{"peer"'):
                figures = json.loads(line)
                missing.remove(figures["case"])
                if figures["right"]:
                    times[figures["case"]] = figures
                last[0] = time.monotonic()
                print(line, end="", flush=True)

    reader = threading.Thread(target=relay, daemon=True)
    reader.start()
    try:
        error = f"exit code {child.wait(seconds)}"
    except subprocess.TimeoutExpired:
        error = f"out of time after {time.monotonic() - last[0]:.0f} s"
    finally:
        try:
            os.killpg(child.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        child.wait()
    reader.join(2)
    for position, case in enumerate(missing):
        out(peer=name, case=case, error="not reached" if position else error)
    return times


def compare(times, cases):
    """Print a line for each target whose case and systems were selected."""
    for case, metric, peer, ratio_max in TARGETS:
        if case not in cases or not {"forge", peer} <= times.keys():
            continue
        target = dict(case=case, metric=metric, against=peer, ratio_max=ratio_max)
        # With --tiny, a CPU time can round to zero.
        if case in times["forge"] and case in times[peer] and times[peer][case][metric] > 0:
            ratio = times["forge"][case][metric] / times[peer][case][metric]
            out(**target, ratio=round(ratio, 2), met=ratio <= ratio_max)
        else:
            out(**target, ratio=None, met=None)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("systems", nargs="*", metavar="SYSTEM", help=", ".join(SYSTEMS))
    parser.add_argument("--case", action="append", choices=CASES, help="run only these cases, after the startup")
    parser.add_argument("--tiny", action="store_true", help="only check that everything runs")
    parser.add_argument("--seconds", type=float, default=280, help="the time for all systems together")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    names = arguments.systems or list(SYSTEMS)
    cases = [case for case in CASES if case == "startup" or case in (arguments.case or CASES)]
    if arguments.child:
        measure(names[0], TINY if arguments.tiny else FULL, cases)
    else:
        deadline = time.monotonic() + arguments.seconds
        times = {}
        for position, name in enumerate(names):
            seconds = (deadline - time.monotonic()) / (len(names) - position)
            times[name] = supervise(name, seconds, arguments.tiny, cases)
        compare(times, cases)
