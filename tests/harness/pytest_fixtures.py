"""Fixtures for all tests that pytest runs. FORGE is the program to test."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import Cluster
from proxy import Proxy
from software import agent_software

import forge_hub
from forge_hub.transport._context import VARIABLES


def pytest_configure() -> None:
    """Give a worker of pytest-xdist a main file, or the client would take it for a notebook in this folder."""
    vars(sys.modules["__main__"]).setdefault("__file__", pytest.__file__)


def pytest_sessionfinish(session: pytest.Session) -> None:
    """With CI=true or FORGE_NO_SKIPS=1, a missing tool or package must not pass for a success."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    forbids_skips = os.environ.get("CI") == "true" or os.environ.get("FORGE_NO_SKIPS") == "1"
    if forbids_skips and reporter and reporter.stats.get("skipped"):
        reporter.write_line("\nFAIL this run may not skip a test")
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    """Cancel the jobs that a failed test leaves on the shared hubs, or later tests would wait for their CPUs."""
    fixtures = getattr(node, "funcargs", None) or {}
    for name in fixtures.keys() & {"hub", "host"}:
        # The hub may be what has failed, and an exception in this hook would end the whole session.
        with contextlib.suppress(Exception):
            for job in fixtures[name].jobs():
                if not job.done():
                    job.cancel()


@pytest.fixture(scope="session", autouse=True)
def _no_saved_contexts() -> Iterator[None]:
    """Keep the tests away from the developer's own cluster."""
    with tempfile.TemporaryDirectory() as config, pytest.MonkeyPatch.context() as patch:
        for name in VARIABLES:
            patch.delenv(name, raising=False)
        patch.setenv("FORGE_CONFIG_DIR", config)
        yield


@pytest.fixture(scope="session")
def hub() -> Iterator[forge_hub.LocalClient]:
    """A hub with one agent of two CPUs, which isolates calls as a cluster does. All tests share it."""
    with forge_hub.local(cpus=2, isolate=True) as client:
        yield client


@pytest.fixture(scope="session")
def host() -> Iterator[forge_hub.LocalClient]:
    """Like `hub`, but calls run as in a process pool."""
    with forge_hub.local(cpus=2) as client:
        yield client


@pytest.fixture
def proxy(hub: forge_hub.LocalClient) -> Iterator[Proxy]:
    with Proxy(hub.url) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def client(hub: forge_hub.LocalClient, proxy: Proxy) -> Iterator[forge_hub.Client]:
    with forge_hub.Client(proxy.url, hub.key) as through_proxy:
        through_proxy._pins_packages = False
        proxy.requests.clear()
        yield through_proxy


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Three nodes and an agent in separate processes."""
    with Cluster() as started:
        started.start(3)
        started.add_agent()
        yield started


@pytest.fixture
def leader_client(cluster: Cluster) -> Iterator[forge_hub.Client]:
    """A client with an ordinary key that is told only of the leader, and uses the agent's interpreter as it is."""
    url = cluster.urls[cluster.leader()]
    with forge_hub.Client(url, cluster.admin_key, cluster.ca) as admin:
        (project,) = admin.request("GET", "/v1/projects")["data"]
        request = {"project": project["id"], "label": "tests", "scopes": ["jobs:read", "jobs:write", "blobs"]}
        key = admin.request("POST", "/v1/keys", request)
    with forge_hub.Client(url, key["key"], cluster.ca) as client:
        client._pins_packages = False
        yield client


@pytest.fixture(scope="session")
def _lab() -> Iterator[Cluster]:
    with Cluster() as started:
        started.start_team()
        started.add_agent(options="--in-place")
        yield started


@pytest.fixture
def lab(_lab: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Cluster:
    """A team's hub as the current context, in an empty folder. The mark `needs` names programs or agents' software."""
    for name in (name for mark in request.node.iter_markers("needs") for name in mark.args):
        is_declared = any(known.startswith(f"{name}-") for known in agent_software(_lab))
        if not (is_declared or shutil.which(name, path=_lab.variables["PATH"])):
            pytest.skip(f"this machine lacks {name}")
    monkeypatch.chdir(tmp_path)
    for name in ("FORGE_CONFIG_DIR", "XDG_CACHE_HOME"):
        monkeypatch.setenv(name, _lab.variables[name])
    return _lab
