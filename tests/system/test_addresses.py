"""An address without a scheme means HTTPS, so that no client sends an API key in clear by default."""

import contextlib
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import FORGE, ROOT

KEY = "fk_MARK0123456789"
#: The first byte of a TLS record that holds a handshake.
TLS_HANDSHAKE = b"\x16"
CLIENTS = {"cli": [FORGE, "jobs"], "python": [sys.executable, "-c", "import forge_hub; forge_hub.Client().jobs()"]}


@pytest.fixture
def plain_server() -> Iterator[tuple[str, list[bytes]]]:
    """The address of a server without TLS, and the first bytes of each connection to it."""
    received: list[bytes] = []

    def serve() -> None:
        with contextlib.suppress(OSError):
            while True:
                with server.accept()[0] as connection, contextlib.suppress(ConnectionError):
                    received.append(connection.recv(65536))
                    connection.sendall(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=serve)
        thread.start()
        yield f"127.0.0.1:{server.getsockname()[1]}", received
        server.shutdown(socket.SHUT_RDWR)
        thread.join()


@pytest.mark.parametrize("source", ["variable", "context"])
@pytest.mark.parametrize("client", CLIENTS)
def test_key_is_not_sent_in_clear(
    plain_server: tuple[str, list[bytes]], tmp_path: Path, client: str, source: str
) -> None:
    address, received = plain_server
    variables = {name: value for name, value in os.environ.items() if not name.startswith("FORGE_")}
    variables |= {"FORGE_CONFIG_DIR": str(tmp_path), "PYTHONPATH": str(ROOT / "hub/python")}
    if source == "variable":
        variables |= {"FORGE_URL": address, "FORGE_KEY": KEY}
    else:
        (tmp_path / "contexts.toml").write_text(f'current = "a"\n[contexts.a]\nurls = ["{address}"]\nkey = "{KEY}"\n')
    done = subprocess.run(CLIENTS[client], env=variables, capture_output=True, text=True, timeout=120)
    assert {data[:1] for data in received if data} == {TLS_HANDSHAKE}, received
    assert "http://" in done.stderr, "the error names the change to make"
