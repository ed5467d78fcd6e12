"""A local three-node hub and a client for its REST API."""

import json
import os
import subprocess
import sys
import time
import urllib.error
import urllib.request
import uuid

AGENTS = 4
START_S, STOP_S = 60, 20


class Hub:
    """Runs `forge dev`. After `split`, each node runs in its own process so that it can be killed."""

    def __init__(self, forge, directory):
        self.forge, self.directory = forge, directory
        self.processes = {}
        self.nodes = {}
        options = ["--nodes", 3, "--agents", AGENTS, "--listen", "127.0.0.1:0", "--data", directory / "hub"]
        started = self.start("dev", "dev", *options, "--python", sys.executable)
        self.urls, self.key, self.project = started["urls"], started["key"], started["project"]
        self.login_link = started["dashboard"]
        self.admin_key = (directory / "hub" / "n1" / "admin.key").read_text().strip()

    def start(self, name, *arguments):
        """Starts a process and returns the JSON line that it prints when it is ready."""
        environment = {key: value for key, value in os.environ.items() if not key.startswith("FORGE_")}
        environment["FORGE_CONFIG_DIR"] = str(self.directory / "config")
        with open(self.directory / f"{name}.log", "ab") as log:
            command = [self.forge, *map(str, arguments), "-o", "json"]
            process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, env=environment)
        self.processes[name] = process
        line = process.stdout.readline()
        if not line:
            raise RuntimeError(f"{name} failed to start: {(self.directory / f'{name}.log').read_text()[-2000:]}")
        return json.loads(line)

    def stop(self):
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            try:
                process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self.processes.clear()

    def call(self, method, path, body=None, key=None):
        """Sends a request to the first node that responds."""
        is_file = isinstance(body, bytes)
        content = body if is_file or body is None else json.dumps(body).encode()
        kind = "application/octet-stream" if is_file else "application/json"
        headers = {"Authorization": f"Bearer {key or self.key}", "Content-Type": kind}
        if method == "POST" and not is_file:
            # The request is repeated after an error, which must not create a second job.
            headers["Idempotency-Key"] = str(uuid.uuid4())
        end = time.monotonic() + START_S
        while True:
            for url in self.urls:
                request = urllib.request.Request(url + path, content, headers, method=method)
                try:
                    with urllib.request.urlopen(request, timeout=START_S) as response:
                        return json.load(response)
                except urllib.error.HTTPError as error:
                    if error.code < 500:
                        raise RuntimeError(f"{method} {path}: {error.read().decode()}") from None
                except OSError:
                    pass
            if time.monotonic() > end:
                raise RuntimeError(f"{method} {path}: no node responded")
            time.sleep(0.1)

    def upload(self, content):
        return self.call("POST", "/v1/blobs", content)["digest"]

    def submit(self, name, kind, spec, key=None, **rest):
        return self.call("POST", "/v1/jobs", {"name": name, "kind": kind, "spec": spec, **rest}, key)["id"]

    def wait(self, job):
        """Waits for a job to finish and returns its final state."""
        while True:
            current = self.call("GET", f"/v1/jobs/{job}?until=terminal&wait=20s")
            if current["state"] in ("succeeded", "failed", "cancelled"):
                return current["state"]

    # ---- one process per node ----

    def split(self):
        """Stops `forge dev` and restarts the nodes and agents as separate processes."""
        self.stop()
        for number in (1, 2, 3):
            self.start_node(f"n{number}")
        self.urls = list(self.nodes.values())
        for number in (2, 3):
            self.start(f"a{number}", "agent", "run", "--cpus", 2, "--data", self.directory / "hub" / f"a{number}")

    def start_node(self, node):
        self.nodes[node] = self.start(node, "hub", "start", "--no-create", "--data", self.directory / "hub" / node)["url"]

    def kill(self, node):
        process = self.processes.pop(node)
        process.kill()
        process.wait()

    def leader(self):
        """Waits until a running node is the leader and returns its ID."""
        end = time.monotonic() + START_S
        while time.monotonic() < end:
            leader = self.call("GET", "/v1/cluster?consistency=local")["leader"]
            if leader in self.processes:
                return leader
            time.sleep(0.1)
        raise RuntimeError("the cluster has no leader")
