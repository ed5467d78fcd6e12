"""A hub of one node, and a record of what each operation has cost it."""

import contextlib
import http.client
import json
import re
import ssl
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import urlsplit

import rig
from cluster import WAIT_SECONDS_MAX, Cluster

SETTINGS = "[limits]\nrequests_per_key = 1000000\nrequests_per_project = 1000000\n"
JOB_SECONDS_MAX = 600
#: The region of the one agent that runs commands and calls.
REGION = "home"


class Node:
    """A node and its agent. The node scrubs when it starts, while it is empty, and then not for a day."""

    def __init__(self, cluster: Cluster) -> None:
        cluster.start(settings=SETTINGS)
        cluster.add_agent(cpus=4, options=f"--region {REGION}")
        cluster.forge("cluster set --retire-after 0s")
        self.cluster = cluster
        self.thread = threading.local()
        #: The values of the placeholders in paths and commands.
        self.names: dict[str, Any] = {}
        #: The CPU time of each run of each operation, in milliseconds.
        self.costs: dict[str, list[float]] = defaultdict(list)

    def connect(self) -> None:
        """Gives this thread a new connection."""
        address = urlsplit(self.cluster.urls["n1"]).netloc
        context = ssl.create_default_context(cafile=self.cluster.ca)
        self.thread.connection = http.client.HTTPSConnection(address, context=context, timeout=WAIT_SECONDS_MAX)
        self.thread.connection.connect()

    def send(
        self, method: str, path: str, body: Any = None, key: str | None = None, is_implicit: bool = False
    ) -> bytes:
        """Sends a request that must succeed. A body of bytes is a blob, and any other is JSON."""
        headers = {"Authorization": f"Bearer {key or self.cluster.admin_key}", "Idempotency-Key": str(uuid.uuid4())}
        if is_implicit:
            headers["Forge-Implicit"] = "1"
        if body is not None and not isinstance(body, bytes):
            headers["Content-Type"] = "application/json"
            body = json.dumps(body)
        self.thread.connection.request(method, path, body, headers)
        response = self.thread.connection.getresponse()
        content: bytes = response.read()
        assert response.status < 300, (method, path, response.status, content)
        return content

    def get(self, path: str) -> Any:
        return json.loads(self.send("GET", path))

    def post(self, path: str, body: Any, key: str | None = None) -> Any:
        return json.loads(self.send("POST", path, body, key))

    def upload(self, content: bytes) -> str:
        """Uploads the input of a job, and returns its digest."""
        return str(json.loads(self.send("POST", "/v1/blobs", content, is_implicit=True))["digest"])

    def wait(self, job: str, state: str = "succeeded") -> Any:
        """Returns a job once it has ended, which must be in `state`."""
        deadline = time.monotonic() + JOB_SECONDS_MAX
        while (shown := self.get(f"/v1/jobs/{job}?wait=60s"))["state"] not in ("succeeded", "failed", "cancelled"):
            assert time.monotonic() < deadline, shown
        assert shown["state"] == state, shown
        return shown

    def run(self, body: Any, state: str = "succeeded", key: str | None = None) -> Any:
        """Submits a job, and returns it once it has ended in `state`."""
        return self.wait(self.post("/v1/jobs", body, key)["id"], state)

    def metric(self, name: str) -> float:
        """Returns the sum of a metric over its labels."""
        values = re.findall(rf"^{name}(?:{{.*}})? (\S+)$", self.send("GET", "/metrics").decode(), re.MULTILINE)
        assert values, f"unknown metric {name}"
        return sum(map(float, values))

    @contextlib.contextmanager
    def timing(self, case: str, client_ns: Callable[[], float] = lambda: 0) -> Iterator[None]:
        """Records the CPU time of the node, and that which `client_ns` counts, as a cost of `case`."""
        pid = self.cluster.processes["n1"].pid
        before = rig.own_cpu_ns(pid) + client_ns()
        yield
        self.costs[case].append((rig.own_cpu_ns(pid) + client_ns() - before) / 1e6)

    def timed(self, request: str, body: Any = None, key: str | None = None, **names: Any) -> Any:
        """Sends and times a request such as `POST /v1/jobs/{job}/pause`, and returns its JSON if it has any."""
        method, path = request.split()
        path = path.format_map(self.names | names)
        with self.timing(request):
            content = self.send(method, path, body, key)
        return json.loads(content) if content and method != "GET" else None
