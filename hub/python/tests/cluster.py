"""A cluster of separate processes, whose leader can be killed. `forge_hub.local(nodes=3)` is a single process."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import forge_hub
from forge_hub.transport import _program

WAIT_SECONDS_MAX = 120
SCOPES = ["jobs:read", "jobs:write", "blobs"]


def wait_until(condition: Callable[[], object]) -> None:
    """Poll until a condition holds."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.02)


class Cluster:
    """Three nodes that serve TLS, and an agent with two CPUs that runs the functions of one project."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._environment = _program.environment(str(folder / "config"))
        self._processes: list[subprocess.Popen[bytes]] = []
        #: The process and the URL of each running node, by ID.
        self._nodes: dict[str, tuple[subprocess.Popen[bytes], str]] = {}

    def start(self) -> None:
        ready = self._start_node("n1")
        self.ca: str = ready["ca"]
        self._admin = forge_hub.Client(ready["url"], (self._folder / "n1/admin.key").read_text(), self.ca)
        for name in ("n2", "n3"):
            self._start_node(name, "--join", self._post("/v1/cluster/members")["token"])
        wait_until(lambda: [member["voter"] for member in self._status()["members"]] == [True] * 3)
        project = self._post("/v1/projects", name="tests")["id"]
        self._post(f"/v1/projects/{project}/credits", amount="1000000")
        self.key: str = self._post("/v1/keys", project=project, label="tests", scopes=SCOPES)["key"]
        provider = self._post("/v1/providers", name="tests")["id"]
        self._admin.request("PUT", f"/v1/projects/{project}/providers/{provider}")
        token = self._post("/v1/agents/enrolments", provider=provider, anchor=True)["token"]
        consent = [f"--allow-project={project}", "--sandbox=auto", f"--python={sys.executable}"]
        self._spawn(
            "agent", "agent", "run", f"--data={self._folder / 'agent'}", f"--token={token}", "--cpus=2", *consent
        )
        wait_until(lambda: self._admin.request("GET", "/v1/agents", state="ready")["data"])

    def client(self) -> forge_hub.Client:
        """Return a client that is told only of the leader, and that uses the agent's interpreter as it is."""
        client = forge_hub.Client(self._nodes[self._status()["leader"]][1], self.key, self.ca)
        client._pins_packages = False
        return client

    def kill_leader(self) -> None:
        """Send SIGKILL to the leader. The cluster survives this once."""
        process, _ = self._nodes.pop(self._status()["leader"])
        process.kill()
        process.wait()

    def stop(self) -> None:
        for process in self._processes:
            with process:
                process.kill()

    def _status(self) -> Any:
        return self._admin.request("GET", "/v1/cluster")

    def _post(self, path: str, **body: object) -> Any:
        return self._admin.request("POST", path, body)

    def _start_node(self, name: str, *options: str) -> Any:
        data = f"--data={self._folder / name}"
        with self._spawn(name, "hub", "init", data, "--listen=127.0.0.1:0", *options) as init:
            init.communicate()
        process = self._spawn(name, "hub", "start", "--no-create", data, "-o", "json")
        assert process.stdout
        line = process.stdout.readline()
        assert line, (self._folder / f"{name}.log").read_text()
        ready = json.loads(line)
        self._nodes[ready["node"]] = (process, ready["url"])
        return ready

    def _spawn(self, name: str, *arguments: str) -> subprocess.Popen[bytes]:
        with (self._folder / f"{name}.log").open("ab") as log:
            command = [_program.find(), *arguments]
            self._processes.append(subprocess.Popen(command, env=self._environment, stdout=subprocess.PIPE, stderr=log))
        return self._processes[-1]
