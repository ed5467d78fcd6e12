"""The steps of clients/steps.sh for `map` and an executor. They run in one process, so that a retry has its job."""

import os
import sys
from concurrent.futures import wait
from pathlib import Path

import forge_hub
import model

FILES = {
    "inputs and outputs": {"inputs": ["rate", "failing", "data"], "outputs": "out/*"},
    "working directory": {"workdir": "."},
    "in place": {"in_place": True},
}[os.environ["FILES"]]
SUMMARY_FILES = {"outputs": "summary.txt"} if "outputs" in FILES else FILES
NUMBERS = range(1, 9)

hub = forge_hub.Client().options(packages=False, memory="200M")
if os.environ["VERIFICATION"] != "none":
    hub = hub.options(verify=os.environ["VERIFICATION"])


class Map:
    def sweep(self):
        self.job = hub.options(**FILES).map_async(model.simulate, NUMBERS)
        return self.job.result()

    def retry(self):
        return self.job.retry().result()

    def pipeline(self):
        first = hub.options(**FILES).map_async(model.simulate, NUMBERS)
        hub.options(after=first, **SUMMARY_FILES).submit(model.summarize).result()
        return first.result()


class Executor:
    def sweep(self):
        with hub.options(**FILES).executor() as pool:
            self.futures = [pool.submit(model.simulate, number) for number in NUMBERS]
        return [future.result() for future in self.futures]

    def retry(self):
        with hub.options(**FILES).executor() as pool:
            pairs = zip(NUMBERS, self.futures, strict=True)
            futures = [pool.submit(model.simulate, number) if old.exception() else old for number, old in pairs]
            wait(futures)
        return [future.result() for future in futures]

    def pipeline(self):
        values = self.sweep()
        inputs = {"inputs": "out"} if "outputs" in FILES else {}
        with hub.options(**inputs, **SUMMARY_FILES).executor() as pool:
            pool.submit(model.summarize).result()
        return values


def retry(client):
    Path("failing").write_text("2\n")
    try:
        client.sweep()
    except (OSError, ValueError, forge_hub.CallError):
        Path("failing").write_text("none\n")
        return client.retry()
    sys.exit("a sweep with a failed call has succeeded")


def reuse(client):
    """Python has no such option, but warm workers and the agents' caches meet a changed file."""
    client.sweep()
    Path("rate").write_text("0.04\n")
    return client.sweep()


def main(name):
    client = {"map": Map, "executor": Executor}[name]()
    steps = {
        "nothing": client.sweep,
        "retry": lambda: retry(client),
        "reuse": lambda: reuse(client),
        "dependent job": client.pipeline,
    }
    values = steps[os.environ["AFTERWARDS"]]()
    assert values == [Path(f"out/{number}.txt").read_text() for number in NUMBERS], values


main(sys.argv[1])
