"""Servers that the manual's examples talk to. Usage: servers.py proxy|relay|collector HOST PORT."""

import http.server
import select
import socket
import socketserver
import sys
from pathlib import Path

HUB_PORT = 7400


def splice(client: socket.socket, host: str, port: int) -> None:
    """Copies bytes between a client and a server until either closes its connection."""
    with socket.create_connection((host, port)) as server:
        other = {client: server, server: client}
        while True:
            source = select.select(list(other), [], [])[0][0]
            received = source.recv(65536)
            if not received:
                return
            other[source].sendall(received)


class Relay(socketserver.BaseRequestHandler):
    """A reverse proxy that passes TLS through to the hub on the same host."""

    def handle(self) -> None:
        splice(self.request, self.server.server_address[0], HUB_PORT)


class Proxy(http.server.BaseHTTPRequestHandler):
    """An HTTP proxy for HTTPS."""

    def do_CONNECT(self) -> None:
        host, port = self.path.split(":")
        self.send_response(200)
        self.end_headers()
        splice(self.connection, host, int(port))


class Collector(http.server.BaseHTTPRequestHandler):
    """An OTLP collector that saves the latest request as the file `traces`."""

    def do_POST(self) -> None:
        Path("traces").write_bytes(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()


if __name__ == "__main__":
    role, host, port = sys.argv[1:]
    handler = {"proxy": Proxy, "relay": Relay, "collector": Collector}[role]
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    with socketserver.ThreadingTCPServer((host, int(port)), handler) as listener:
        print('{"ready":true}', flush=True)
        listener.serve_forever()
