"""A reverse proxy that fails on request."""

from __future__ import annotations

import contextlib
import http.client
import http.server
import json
import socket
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit


class Proxy(http.server.ThreadingHTTPServer):
    """Forwards requests to a hub, and applies the next of `faults` to each one other than an empty PUT."""

    request_queue_size = 64

    def __init__(self, target: str) -> None:
        super().__init__(("127.0.0.1", 0), Forward)
        self.target = urlsplit(target).netloc
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.faults: list[str] = []
        #: Returns the fault, if any, for a method and a path.
        self.rule: Callable[[str, str], str | None] = lambda method, path: None
        #: Changes each object in the JSON responses.
        self.rewrite: Callable[[dict[str, Any]], dict[str, Any]] | None = None
        self.requests: list[tuple[str, dict[str, str]]] = []


class Forward(http.server.BaseHTTPRequestHandler):
    server: Proxy

    def forward(self) -> None:
        self.server.requests.append((self.command, dict(self.headers)))
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        fault = self.server.faults.pop(0) if self.server.faults and (body or self.command != "PUT") else None
        fault = fault or self.server.rule(self.command, self.path)
        if fault == "silence":
            self.rfile.read()
            return
        if fault == "bad gateway":
            self.send_response_only(502)
            self.end_headers()
            return
        headers = {name: value for name, value in self.headers.items() if name != "Forge-Nodes"}
        with contextlib.closing(http.client.HTTPConnection(self.server.target)) as hub:
            hub.request(self.command, self.path, body[: len(body) // 2] if fault == "cut request" else body, headers)
            if fault == "cut request":
                hub.sock.shutdown(socket.SHUT_WR)
                hub.sock.recv(1)
                return
            response = hub.getresponse()
            data = response.read()
        if fault == "lose response":
            return
        if self.server.rewrite and data and response.headers["Content-Type"] == "application/json":
            data = json.dumps(json.loads(data, object_hook=self.server.rewrite)).encode()
            response.headers.replace_header("Content-Length", str(len(data)))
        if fault == "flip bit" and data:
            middle = len(data) // 2
            data = data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            self.send_header(name, value)
        if fault == "warn":
            self.send_header("Forge-Warning", "the disk is nearly full")
        self.end_headers()
        self.wfile.write({"cut response": data[: len(data) // 2], "corrupt": data[::-1]}.get(fault or "", data))

    do_DELETE = do_GET = do_HEAD = do_PATCH = do_POST = do_PUT = forward
