"""The Python client and the CLI, against a hub of another cluster format."""

from __future__ import annotations

import subprocess
from typing import Any

import pytest
from cluster import wait_until
from proxy import Proxy

import forge_hub
from forge_hub.transport import _program, _version

HUB = f"{_version.RELEASE} (cluster format {_version.CLUSTER_FORMAT})"
#: No release adds a final state, so these are the only values that a client must recognize.
FINAL_STATES = ("succeeded", "failed", "cancelled")
OPEN_ENUMS = ("state", "phase", "cause", "reason", "role", "verdict")


def from_next_release(fields: dict[str, Any]) -> dict[str, Any]:
    """Replace the enum values of a JSON object with new ones, and add a field next to them."""
    for name in OPEN_ENUMS:
        if isinstance(fields.get(name), str) and fields[name] not in FINAL_STATES:
            fields[name] = "novel"
            fields["novelty"] = [1]
    return fields


def test_package_program_and_hub_state_the_same_version(hub: forge_hub.LocalClient) -> None:
    assert subprocess.check_output([_program.find(), "--version"], text=True) == f"forge {HUB}\n"
    assert hub.request("GET", "/version")["cluster_format"] == _version.CLUSTER_FORMAT
    assert hub._transport.link.hub_version == _version.header()


def test_python_accepts_new_fields_and_enum_values(client: forge_hub.Client, proxy: Proxy) -> None:
    proxy.rewrite = from_next_release
    assert client.map(abs, [-1, -2]) == [1, 2]
    assert client.kinds.monte_carlo("pi", samples=1e5, seed=1).result().mean == pytest.approx(3.14, abs=0.05)


def test_cli_accepts_new_fields_and_enum_values(client: forge_hub.Client, proxy: Proxy) -> None:
    proxy.rewrite = from_next_release
    for command in ("agent list", "user list"):
        assert '"novel"' in _program.run(client._transport, [*command.split(), "-o", "json"]), command
    # The status is understood, but a node in an unknown state is not known to be healthy, and so needs attention.
    with pytest.raises(forge_hub.ForgeError, match="exited with code 11"):
        _program.run(client._transport, ["cluster", "status", "-o", "json"])
    assert client.run(["true"]).wait().status()["state"] == "succeeded"


def test_client_of_the_previous_format_is_served(client: forge_hub.Client) -> None:
    client._transport._headers["Forge-Version"] = f"0.0.1; format={_version.CLUSTER_FORMAT - 1}"
    assert client.map(abs, [-1, -2]) == [1, 2]


def test_newer_client_is_served_and_told_why_a_feature_is_missing(
    hub: forge_hub.LocalClient, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_version, "CLUSTER_FORMAT", _version.CLUSTER_FORMAT + 1)
    with pytest.warns(forge_hub.ForgeWarning, match="upgrade the hub"), forge_hub.Client(proxy.url, hub.key) as newer:
        newer.request("GET", "/v1/jobs")
        with pytest.raises(forge_hub.ForgeError) as raised:
            newer.request("GET", "/v1/novelties")
    assert HUB in str(raised.value)


def test_client_two_formats_away_is_refused_with_both_versions(client: forge_hub.Client) -> None:
    distant = _version.CLUSTER_FORMAT + 2
    client._transport._headers["Forge-Version"] = f"7.8.9; format={distant}"
    with pytest.raises(forge_hub.ForgeError) as raised:
        client.request("GET", "/v1/jobs")
    assert raised.value.code == "incompatible_client"
    assert f"the client is 7.8.9 (cluster format {distant}), but the hub is {HUB}; install" in str(raised.value)


def test_hub_logs_a_version_only_if_it_is_why_a_request_was_refused() -> None:
    with forge_hub.local() as hub:
        for release, ahead in (("7.8.1", 1), ("7.8.2", 2)):
            hub._transport._headers["Forge-Version"] = f"{release}; format={_version.CLUSTER_FORMAT + ahead}"
            with pytest.raises(forge_hub.ForgeError):
                hub.request("GET", "/v1/jobs/j999999")
        wait_until(lambda: "7.8.2" in hub._process._log.read_text(), "the log line")
        assert "7.8.1" not in hub._process._log.read_text()
