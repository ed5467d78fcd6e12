"""Compares the CPU time of an operator's first dashboard page in two builds, with a large fleet at work.

    OLD_FORGE=… FORGE=target/release/forge python simulations/benches/first_page.py [AGENTS]

Each build serves 10,000 emulated agents by default, all of them busy. The figure is the node's CPU time per page, less
what the node uses in the same time without pages. Each page is requested with another API key, so that none is served
from the dashboard's cache. Needs `forge-benches` beside FORGE or in BENCHES, and a limit of 20,000 open files. Prints
NDJSON.
"""

import contextlib
import http.client
import json
import os
import signal
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path

import rig
from cluster import FORGE, wait_until

BENCHES = os.environ.get("BENCHES", Path(FORGE).with_name("forge-benches"))
CPUS_PER_AGENT = 8
ROUNDS = 7
#: A round has to last longer than the dashboard caches a response, which is at most a second.
PAGES_PER_ROUND = 60
QUIET_SECONDS = 2
SCOPES = ["jobs:read", "jobs:write", "ledger:read", "agents:admin", "cluster:admin", "audit:read"]


class Node:
    """A connection to the node whose data is in `folder`."""

    def __init__(self, folder, pid):
        self.pid = pid
        self.key = (folder / "admin.key").read_text().strip()
        self.address = tomllib.loads((folder / "node.toml").read_text())["listen"]["rest"]
        context = ssl.create_default_context(cafile=folder / "ca.pem")
        self.connection = http.client.HTTPSConnection(self.address, context=context)

    def send(self, method, path, headers, body=None):
        self.connection.request(method, path, body, headers)
        response = self.connection.getresponse()
        content = response.read()
        assert response.status < 300, (path, response.status, content[:300])
        return content

    def call(self, method, path, body=None):
        headers = {"Authorization": f"Bearer {self.key}", "Content-Type": "application/json"}
        return json.loads(self.send(method, path, headers, body and json.dumps(body)))

    def busy_agent_count(self):
        return sum(group["busy"] for group in self.call("GET", "/v1/agents/summary")["groups"])

    def cpu_ms_of(self, action):
        """Returns the node's CPU time during `action`, and how long that took, both in milliseconds."""
        cpu_ns = rig.own_cpu_ns(self.pid)
        started = time.monotonic()
        action()
        return (rig.own_cpu_ns(self.pid) - cpu_ns) / 1e6, (time.monotonic() - started) * 1e3


@contextlib.contextmanager
def busy_fleet(forge, agent_count):
    """Yields a node of the build `forge`, once all of its agents are running long tasks."""
    with tempfile.TemporaryDirectory() as folder:
        options = f"--program line --steady --agents {agent_count} --task-seconds 1800"
        options += f" --tasks {2 * CPUS_PER_AGENT * agent_count} --forge {forge} --data {folder}/fleet"
        fleet = subprocess.Popen([BENCHES, "fleet", *options.split()], start_new_session=True)
        try:
            data = Path(folder, "fleet/node1")
            wait_until(lambda: (data / "stderr.log").exists() and "leader elected" in (data / "stderr.log").read_text())
            wait_until(lambda: rig.children(fleet.pid))
            node = Node(data, int(rig.children(fleet.pid)[0]))
            while node.busy_agent_count() < agent_count:
                assert fleet.poll() is None, "the fleet has failed"
                time.sleep(2)
            yield node
        finally:
            os.killpg(fleet.pid, signal.SIGKILL)
            fleet.wait()


def page_cpu_ms(node):
    """Returns the median CPU time of the first page over several rounds."""
    requests = ({"label": f"page-{number}", "scopes": SCOPES} for number in range(PAGES_PER_ROUND))
    keys = [node.call("POST", "/v1/keys", request)["key"] for request in requests]

    def load_pages():
        for key in keys:
            node.send("GET", "/", {"Forge-Dashboard-Key": key})

    rounds = []
    for _ in range(ROUNDS):
        quiet_cpu_ms, quiet_ms = node.cpu_ms_of(lambda: time.sleep(QUIET_SECONDS))
        cpu_ms, elapsed_ms = node.cpu_ms_of(load_pages)
        rounds.append((cpu_ms - elapsed_ms * quiet_cpu_ms / quiet_ms) / PAGES_PER_ROUND)
    return statistics.median(rounds)


if __name__ == "__main__":
    agent_count = int(sys.argv[1]) if len(sys.argv) > 1 else 10_000
    figures = {"bench": "first_page", "agents": agent_count}
    for name, forge in [("old_cpu_ms", os.environ["OLD_FORGE"]), ("cpu_ms", FORGE)]:
        with busy_fleet(Path(forge).resolve(), agent_count) as node:
            figures[name] = round(page_cpu_ms(node), 2)
    print(json.dumps(figures | {"ratio": round(figures["cpu_ms"] / figures["old_cpu_ms"], 2)}))
