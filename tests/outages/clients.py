"""The Python clients of the matrix. Usage: `clients.py NAME`. Each checks its own results."""

import hashlib
import os
import sys
import time
from pathlib import Path

import forge_hub
from scenario import CALL_OPTIONS

OPTIONS = CALL_OPTIONS | {"volumes": "shared:rw"}


def wait_for_event(event, folder="shared"):
    while not os.path.exists(os.path.join(folder, event)):
        time.sleep(0.3)


def count_start(name):
    with open(os.path.join("shared", f"{name}.starts"), "a") as file:
        file.write("started\n")


def call(name, event, argument=b""):
    count_start(name)
    print(name, "began", flush=True)
    wait_for_event(event)
    print(name, "ended")
    return name, hashlib.sha256(argument).digest()


def write_output(line):
    count_start("download")
    Path("download.txt").write_text(line.upper() * 300_000)


def run_map(hub):
    """One call outlasts the outage, one ends during it, and one is queued."""
    names = ["map-0", "map-1", "map-2"]
    runner = hub.options(max_concurrency=2, name="map", regions="a1", **OPTIONS)
    values = runner.map(call, names, ["repaired", "struck", "struck"])
    assert [name for name, _ in values] == names, values


def run_executor(hub):
    """One call outlasts the outage, one ends during it, and one is submitted during it, with an upload."""
    argument = os.urandom(2 << 20)
    with hub.options(name="executor", regions="a2", **OPTIONS).executor(3) as pool:
        futures = [pool.submit(call, "executor-0", "repaired"), pool.submit(call, "executor-1", "struck")]
        wait_for_event("struck", "../shared")
        futures.append(pool.submit(call, "executor-2", "struck", argument))
    values = [future.result() for future in futures]
    assert [name for name, _ in values] == ["executor-0", "executor-1", "executor-2"], values
    assert values[2][1] == hashlib.sha256(argument).digest(), values


def run_call(hub):
    """One call ends during the fault."""
    values = hub.options(regions="a2", **OPTIONS).map(call, ["python"], ["struck"])
    assert [name for name, _ in values] == ["python"], values


def run_download(hub):
    """The output of a map is being saved."""
    runner = hub.options(outputs="download.txt", name="download", regions="a1", **OPTIONS)
    runner.map(write_output, ["data of download\n"])
    assert Path("download.txt").read_text() == "DATA OF DOWNLOAD\n" * 300_000, "the output is wrong"


if __name__ == "__main__":
    clients = {"map": run_map, "executor": run_executor, "download": run_download, "call": run_call}
    clients[sys.argv[1]](forge_hub.Client())
