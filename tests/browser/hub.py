"""A local three-node hub and a client for its REST API."""

import json
import sys
import time
import urllib.error
import urllib.request
import uuid

from cluster import WAIT_SECONDS_MAX, Cluster


class Hub(Cluster):
    """Runs `forge dev`. After `split`, each node runs in its own process so that it can be killed."""

    def start(self):
        ready = self.start_dev(f"--nodes 3 --agents 4 --python {sys.executable}")
        self.url = ready["url"]
        self.key = ready["key"]
        self.login_link = ready["dashboard"]
        self.login_origin = self.login_link.partition("/login")[0]

    def call(self, method, path, body=None, key=None):
        """Sends a request to the first node that responds."""
        is_file = isinstance(body, bytes)
        content = body if is_file or body is None else json.dumps(body).encode()
        kind = "application/octet-stream" if is_file else "application/json"
        headers = {"Authorization": f"Bearer {key or self.key}", "Content-Type": kind}
        if method == "POST" and not is_file:
            # The request is repeated after an error, which must not create a second job.
            headers["Idempotency-Key"] = str(uuid.uuid4())
        end = time.monotonic() + WAIT_SECONDS_MAX
        while True:
            for url in self.urls.values():
                request = urllib.request.Request(url + path, content, headers, method=method)
                try:
                    with urllib.request.urlopen(request, timeout=WAIT_SECONDS_MAX) as response:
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

    def split(self):
        """Stops `forge dev` and restarts the nodes and agents as separate processes."""
        self.stop("dev")
        self.kill_all()
        for node in self.nodes:
            self.start_node(node)
        for agent in ("a2", "a3"):
            self.serve(agent, f"agent run --cpus 2 --data {agent}")
