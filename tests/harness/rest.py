"""A plain REST client for tests, which sends each request once and does not interpret the response."""

import json
import urllib.error
import urllib.request
from dataclasses import dataclass
from email.message import Message

from cluster import WAIT_SECONDS_MAX


@dataclass
class Reply:
    status: int
    headers: Message
    body: bytes

    @property
    def json(self):
        return json.loads(self.body)

    @property
    def fixes(self):
        """The suggestions of a problem, as one text."""
        return " ".join(suggestion["change"] for suggestion in self.json["suggestions"])


@dataclass
class Rest:
    url: str
    key: str
    timeout_seconds: float = WAIT_SECONDS_MAX

    def open(self, method, path, body=None, headers=None):
        """Return the response unread. A `body` of bytes is sent as a file, text as JSON; anything else is encoded."""
        kind = "application/octet-stream" if isinstance(body, bytes) else "application/json"
        if not isinstance(body, bytes | None):
            body = (body if isinstance(body, str) else json.dumps(body)).encode()
        headers = {"Authorization": f"Bearer {self.key}", "Content-Type": kind} | (headers or {})
        request = urllib.request.Request(self.url + path, body, headers, method=method)
        try:
            return urllib.request.urlopen(request, timeout=self.timeout_seconds)
        except urllib.error.HTTPError as error:
            return error

    def send(self, method, path, body=None, headers=None):
        with self.open(method, path, body, headers) as response:
            return Reply(response.status, response.headers, response.read())

    def get(self, path, headers=None):
        return self.send("GET", path, headers=headers)

    def upload(self, contents):
        return self.send("POST", "/v1/blobs", contents).json["digest"]

    def submit(self, request):
        """Submit a job, and return its ID."""
        reply = self.send("POST", "/v1/jobs", request)
        assert reply.status == 201, reply.json
        return reply.json["id"]

    def wait(self, job):
        """Return a job once it has finished."""
        while (status := self.get(f"/v1/jobs/{job}?wait=20s").json)["wait_timed_out"]:
            pass
        return status

    def run(self, request, state="succeeded"):
        """Submit a job, and return it once it has ended in `state`."""
        job = self.wait(self.submit(request))
        assert job["state"] == state, job
        return job
