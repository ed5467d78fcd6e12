"""Retries and transfers, through a proxy that breaks connections, and against a cluster that loses its leader."""

from __future__ import annotations

import os
import pickle
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import Cluster
from proxy import Proxy

import forge_hub
from forge_hub.files import _blobs
from forge_hub.transport import _transport


@pytest.fixture
def dead_url() -> Iterator[str]:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


def test_lost_responses_submit_one_job(client: forge_hub.Client, proxy: Proxy) -> None:
    proxy.faults = ["lose response", "cut response"]
    job = client.options(name="only once").kinds._submit("null", shards=1)
    assert [method for method, _ in proxy.requests] == ["POST"] * 3
    assert [each.id for each in client.jobs(name="only once")] == [job.id]


def test_giving_up_says_that_the_outcome_is_unknown(
    client: forge_hub.Client, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_transport, "RESUBMIT_SECONDS_MAX", 0)
    proxy.faults = ["lose response"] * 2
    with pytest.raises(forge_hub.UnavailableError, match="may have been applied") as raised:
        client.kinds._submit("null", shards=1)
    assert raised.value.outcome_unknown


@pytest.fixture(params=[False, True], ids=["near", "far"])
def far(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    monkeypatch.setattr(_transport.Transport, "is_far", lambda _: request.param)
    return bool(request.param)


def test_burst_of_late_responses_does_not_make_the_hub_distant() -> None:
    link = _transport.Link("", ())
    for seconds in [0.001] + [0.2] * 100:
        link.record_delay(seconds)
    assert link.delay == 0.001
    link.delay_set_at -= _transport.DELAY_HOLD_SECONDS
    link.record_delay(0.2)
    assert link.delay == 0.002


def test_upload_resumes_and_is_not_repeated(client: forge_hub.Client, proxy: Proxy, far: bool) -> None:
    data = os.urandom(6_000_000)
    proxy.faults = ["cut request"]
    digest = _blobs.upload(client._transport, [data[:5], b"", data[5:]])
    assert _blobs.upload(client._transport, [data]) == digest
    *first, resumed = filter(None, (int(headers["Content-Length"]) for _, headers in proxy.requests))
    assert first == ([750_000] * 8 if far else [6_000_000])
    assert resumed < first[0]
    assert _blobs.read_blob(client._transport, digest).getvalue() == data


def test_download_resumes_and_is_verified(client: forge_hub.Client, proxy: Proxy, tmp_path: Path, far: bool) -> None:
    data = os.urandom(6_000_000)  # Half a piece is more than a chunk.
    digest = _blobs.upload(client._transport, [data])
    proxy.faults = ["corrupt"]
    with pytest.raises(forge_hub.ForgeError, match="checksum mismatch"):
        _blobs.save(client._transport, f"/v1/blobs/{digest}", digest, tmp_path / "file")
    assert list(tmp_path.iterdir()) == []

    proxy.requests.clear()
    proxy.faults = ["", "cut response"]
    _blobs.save(client._transport, f"/v1/blobs/{digest}", digest, tmp_path / "file")
    assert len({headers["Range"] for _, headers in proxy.requests}) == len(proxy.requests) == (18 if far else 3)
    assert (tmp_path / "file").read_bytes() == data


def test_download_resumes_after_ctrl_c(
    client: forge_hub.Client, proxy: Proxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    data = os.urandom(300_000)
    digest = _blobs.upload(client._transport, [data])
    with monkeypatch.context() as patch:
        patch.setattr("forge_hub.display._progress.Bar.show", interrupt)
        with pytest.raises(KeyboardInterrupt):
            _blobs.save(client._transport, f"/v1/blobs/{digest}", digest, tmp_path / "file")
    proxy.requests.clear()
    _blobs.save(client._transport, f"/v1/blobs/{digest}", digest, tmp_path / "file")
    assert not any(headers["Range"].startswith("bytes=0-") for _, headers in proxy.requests)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [data]


def test_dead_node_is_skipped(hub: forge_hub.LocalClient, dead_url: str) -> None:
    with forge_hub.Client(f"{dead_url},{hub.url}", hub.key) as client:
        assert client.url == hub.url
    with pytest.raises(forge_hub.UnavailableError, match=f"could not reach {dead_url}") as raised:
        forge_hub.Client(dead_url, hub.key)
    assert not raised.value.outcome_unknown


def test_proxy_variable_is_honoured_except_for_this_machine(
    hub: forge_hub.LocalClient, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", proxy.url.replace("//", "//user:p%40ss@"))
    monkeypatch.setenv("no_proxy", "")
    forge_hub.Client(hub.url, hub.key).close()
    forge_hub.Client("http://hub.invalid:7400", hub.key).close()
    sent = [(headers["Host"], headers["proxy-authorization"]) for _, headers in proxy.requests]
    assert sent == [("hub.invalid:7400", "Basic dXNlcjpwQHNz")]


def test_errors_are_typed_and_carry_the_explanation(hub: forge_hub.LocalClient) -> None:
    with pytest.raises(forge_hub.InvalidRequestError, match="did you mean `shards`") as raised:
        hub.kinds._submit("null", shard=1)
    copy = pickle.loads(pickle.dumps(raised.value))
    assert (str(copy), copy.code, copy.problem["status"]) == (str(raised.value), "unknown_field", 422)
    with pytest.raises(forge_hub.AuthenticationError):
        forge_hub.Client(hub.url, "fk_wrong")
    with pytest.raises(forge_hub.NotFoundError):
        hub.job("j99999999")
    with pytest.raises(TypeError, match="API key"):
        pickle.dumps(hub)


def test_warning_of_the_hub_is_shown_once(client: forge_hub.Client, proxy: Proxy) -> None:
    proxy.faults = ["warn"] * 2
    with pytest.warns(forge_hub.ForgeWarning) as shown:
        for _ in range(2):
            client.kinds._submit("null", shards=1)
    assert [str(each.message) for each in shown] == ["the disk is nearly full"]


def test_closed_client_makes_no_requests(client: forge_hub.Client) -> None:
    client.close()
    with pytest.raises(forge_hub.ForgeError, match="closed"):
        client.jobs()


def test_client_verifies_tls_and_outlasts_the_leader(cluster: Cluster, leader_client: forge_hub.Client) -> None:
    with leader_client as client:
        leader = client.url
        with pytest.raises(forge_hub.AuthenticationError, match="not trusted"):
            forge_hub.Client(leader, cluster.admin_key)
        before = client.kinds.monte_carlo("pi", samples=10_000, seed=1)
        cluster.kill(cluster.leader())
        after = client.kinds.monte_carlo("pi", samples=10_000, seed=1)
        assert before.result() == after.result()
        assert client.url != leader
        assert [job.id for job in client.jobs()] == [after.id, before.id]


def test_large_value_is_checked_against_its_digest(client: forge_hub.Client, proxy: Proxy) -> None:
    job = client.submit(bytes, 3 << 20)
    proxy.rule = lambda _, path: "flip bit" if "/values" in path else None
    with pytest.raises(forge_hub.ForgeError, match="checksum mismatch in the value of call 0"):
        job.result()
    proxy.rule = lambda _, path: None
    proxy.faults = ["cut response"] * 2
    assert job.result() == bytes(3 << 20)
