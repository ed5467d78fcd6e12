"""Starts a new hub with its agents, and measures what a command of the client costs them."""

import contextlib
import json
import math
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise
from typing import Any

import numpy as np

from . import traffic
from .case import Row
from .processes import PORT, Usage, has_exited, run, usage, warm_memory, words

#: The name under which agents offer the current folder.
VOLUME = "data"


@dataclass(frozen=True)
class Sample:
    """What the agents and the client had used at one moment."""

    at: float
    agents: Usage
    client: Usage


@dataclass(frozen=True)
class Cost:
    """What one command cost, and the samples that were taken while it ran."""

    hub_s: float
    agent_s: float
    client_s: float
    received: float
    sent: float
    #: The peaks of the hub, the agents and the client.
    peak_mb: list[float]
    samples: list[Sample]


@dataclass(frozen=True)
class Hub:
    pid: int
    agent_pids: list[int]
    counts_bytes: bool

    def measure(self, line: str, sample_interval_s: float = 0.2) -> Cost:
        """Runs a command that must succeed."""
        warm_memory()
        hub_before = usage(self.pid)
        agents_before = self._agents_usage()
        received_before, sent_before = self._traffic()
        with tempfile.TemporaryFile("w+") as log, subprocess.Popen(words(line), stdout=log, stderr=log) as client:
            samples: list[Sample] = []
            while not samples or not has_exited(client.pid):
                samples.append(self._sample(client.pid))
                time.sleep(sample_interval_s)
            time.sleep(0.3)  # Include the cleanup after the job.
            hub = usage(self.pid)
            last = self._sample(client.pid)
            received, sent = self._traffic()
            log.seek(0)
            assert client.wait() == 0, (line, log.read())
        samples.append(last)
        agents_peak_mb = max(sample.agents.peak_mb for sample in samples)
        client_peak_mb = max(sample.client.peak_mb for sample in samples)
        return Cost(
            hub_s=hub.cpu_s - hub_before.cpu_s,
            agent_s=last.agents.cpu_s - agents_before.cpu_s,
            client_s=last.client.cpu_s,
            received=received - received_before,
            sent=sent - sent_before,
            peak_mb=[hub.peak_mb, agents_peak_mb, client_peak_mb],
            samples=samples,
        )

    def _sample(self, client_pid: int) -> Sample:
        return Sample(time.time(), self._agents_usage(), usage(client_pid))

    def _agents_usage(self) -> Usage:
        return sum(map(usage, self.agent_pids), Usage())

    def _traffic(self) -> list[float]:
        return traffic.counts() if self.counts_bytes else [math.nan, math.nan]


@contextlib.contextmanager
def new_hub(row: Row, counts_bytes: bool, cpus: int = 2, shards_max: int | None = None) -> Iterator[Hub]:
    """Yields a hub with TLS as the current context. Its agents have `cpus` together, and run `shards_max` at once."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        os.environ["FORGE_CONFIG_DIR"] = folder
        # Under root, agents run shards and read volumes as another user.
        os.chmod(folder, 0o711)
        os.chmod(".", 0o755)
        pid = _serve(stack, f"forge hub start --data {folder}/hub --listen 127.0.0.1:{PORT}")
        tokens = [_provider_token("first"), _provider_token("second")] if row.has_checker else [_token("--agent")]
        options = f"--cpus {cpus // len(tokens)}"
        if row.is_on_volume:
            options += f" --allow-project default --volume {VOLUME}={os.getcwd()}"
        agent_pids = [
            _serve(stack, f"forge agent run --data {folder}/a{number} --token {token} {options}")
            for number, token in enumerate(tokens)
        ]
        run(f"forge project set default --shards {shards_max or 'none'}")
        time.sleep(1)  # Exclude the agents' start.
        yield Hub(pid, agent_pids, counts_bytes)


def _serve(stack: contextlib.ExitStack, line: str) -> int:
    """Starts a server that lasts as long as `stack`, and returns its process ID once it is ready."""
    command = words(f"{line} -o json")
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True)
    stack.enter_context(process)
    stack.callback(process.kill)
    assert process.stdout and process.stdout.readline(), f"`{line}` has failed"
    return process.pid


def _provider_token(provider: str) -> str:
    """Creates a provider that the project allows, and returns a token for an agent of it that is not an anchor."""
    run(f"forge provider create {provider}")
    run(f"forge project set default --allow-provider {provider}")
    return _token(f"--provider {provider}")


def _token(options: str) -> str:
    # For a team, `forge invite` prints a whole command line.
    return re.findall(r"fa_\S+", run(f"forge invite {options} -o id"))[0]


def last_stages(samples: list[Sample]) -> list[dict[str, Any]]:
    """Returns each stage of the last job: its results, the agents' CPU time, and the most between two results."""
    times = [sample.at for sample in samples]
    # A sample can miss a child that is being reaped.
    agent_s = np.maximum.accumulate([sample.agents.cpu_s for sample in samples])
    # The agents' CPU time when each stage was planned, and at each of its results.
    stages: list[list[float]] = []
    for line in run("forge job events last -o ndjson").splitlines():
        event = json.loads(line)
        if event["type"] == "stage.planned":
            stages.append([])
        if event["type"] in ("stage.planned", "result.received"):
            at = datetime.fromisoformat(event["at"]).timestamp()
            stages[-1].append(float(np.interp(at, times, agent_s)))
    return [_summary(marks) for marks in stages]


def _summary(marks: list[float]) -> dict[str, Any]:
    shard_s = [end - start for start, end in pairwise(marks)]
    return {"shards": len(shard_s), "cpu": sum(shard_s), "longest": max(shard_s, default=0)}
