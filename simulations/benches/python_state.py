"""Measures the CPU time of 2,000 submits to an executor, whose function uses a global of 100 MB.

Prints one JSON line for each type of global: the median CPU seconds of the client and of the worker, which is where
variables are tracked. The upload is included, and imports are not.
FORGE is the program that runs the hub.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[2] / "hub/python"
SUBMITS = 2000
BYTES = 100_000_000
TYPES = ("array", "dict", "frame")

table = None


def look_up(number):
    return len(table) + number


def make_table(kind):
    import numpy

    numbers = numpy.random.default_rng(0).random(BYTES // 8)
    if kind == "dict":
        return {key: row.tobytes() for key, row in enumerate(numbers.reshape(100_000, -1))}
    if kind == "frame":
        import pandas

        return pandas.DataFrame(numbers.reshape(-1, 10))
    return numbers


def measure(kind):
    global table
    import forge_hub

    table = make_table(kind)
    with forge_hub.local(cpus=1) as hub, hub.executor(1) as pool:
        pool.submit(exec, f"import {type(table).__module__}").result()
        worker_start = pool.submit(time.process_time).result()
        start = time.process_time()
        futures = [pool.submit(look_up, number) for number in range(SUBMITS)]
        assert [future.result() for future in futures] == list(map(look_up, range(SUBMITS)))
        return {"client": time.process_time() - start, "worker": pool.submit(time.process_time).result() - worker_start}


def compare(kind, packages, run_count):
    runs = {name: [] for name in packages}
    for _ in range(run_count):
        for name, folder in packages.items():
            command = [sys.executable, __file__, "--measure", kind]
            output = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(folder)})
            runs[name].append(json.loads(output))
    figures = {
        name: {side: round(statistics.median(run[side] for run in results), 3) for side in ("client", "worker")}
        for name, results in runs.items()
    }
    if "baseline" in figures:
        figures["ratio"] = round(sum(figures["current"].values()) / sum(figures["baseline"].values()), 2)
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline", type=Path, help="a folder with another `forge_hub`, to measure in alternation")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--measure", choices=TYPES, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        print(json.dumps(measure(options.measure)))
        return
    packages = {"current": PACKAGE} | ({"baseline": options.baseline} if options.baseline else {})
    for kind in TYPES:
        figures = compare(kind, packages, options.runs)
        print(json.dumps({"command": f"python_state.py ({kind})", "figures": figures}), flush=True)


if __name__ == "__main__":
    main()
