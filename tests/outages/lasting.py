"""Faults that last, during which the cluster has to keep working and its status has to name them."""

import json
import os
import shutil
import ssl
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

import faults
from cluster import FORGE, ROOT, wait_until
from isolated import HERE

#: The exit code of `forge cluster status` if the cluster works, but needs attention.
DEGRADED = 11
#: How soon after a disk has begun to hang a job has to succeed.
TAKEOVER_SECONDS_MAX = 60
#: How soon after a link is cut every client and agent has to work again.
RECONNECT_SECONDS_MAX = 30
SLOW_SYNC_SECONDS = 3
SLOW_SECONDS = 600
BALANCER = "127.0.2.1"
#: A job whose planning and reduction need the leader's disk.
JOB = "submit null shards=4 --allow-wait"


def _fetch(cluster, url):
    """Return the status code and the body of one request without a key."""
    try:
        with urllib.request.urlopen(url, timeout=5, context=ssl.create_default_context(cafile=cluster.ca)) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def _check_status(cluster, warning, metric):
    def names_the_fault():
        return warning in cluster.run([FORGE, "cluster", "status"]).stdout

    wait_until(names_the_fault, f"the status to say `{warning}`", 30)
    status = cluster.forge("cluster status", code=DEGRADED)
    print(status)
    assert "tolerates 0 failures" in status, status
    wait_until(lambda: f"{metric} 1" in _fetch(cluster, f"{cluster.urls['n2']}/metrics")[1], metric, 30)


def _within(report, what, since, seconds_max):
    seconds = time.monotonic() - since
    report.note(f"{what} after {seconds:.1f} s")
    assert seconds <= seconds_max, f"{what} only after {seconds:.1f} s"


def _start_waiting_clients(cluster, url):
    """Start a CLI and a Python client that know only `url`, and wait for tasks that end once the fault has struck."""
    script = "echo > shared/cli.starts; until [ -e shared/struck ]; do sleep 0.3; done"
    command = [FORGE, "run", "--volume", "shared:rw", "--region", "a1", "--", "sh", "-c", script]
    os.mkdir("project")
    for name, command in {"cli": command, "python": [sys.executable, HERE / "clients.py", "call"]}.items():
        cluster.spawn(name, ["env", "-C", "project", *command], {"FORGE_URL": url})
        wait_until(Path(f"shared/{name}.starts").exists, f"the task of {name} to start")


def _check_clients(cluster, report, url, since, seconds_max):
    """Check the waiting clients, and then new ones, which use both agents."""
    Path("shared/struck").touch()
    for name in ("cli", "python"):
        assert cluster.processes[name].wait(2 * seconds_max) == 0, cluster.log(name)[-2000:]
    for agent in ("a1", "a2"):
        assert cluster.forge(f"run --url {url} --region {agent} -- echo works", cwd="project") == "works"
    _within(report, "every client and agent worked", since, seconds_max)


def hang_leaders_disk(cluster, report):
    cluster.start(3)
    cluster.forge("cluster set --leader n1")
    url = cluster.urls["n1"]
    _start_waiting_clients(cluster, url)
    with faults.disk_hanging("n1"):
        since = time.monotonic()
        Path("upload.in").write_bytes(os.urandom(3_000_000))
        cluster.forge(f"blob put upload.in --url {url}")
        cluster.forge(JOB)
        _check_clients(cluster, report, url, since, TAKEOVER_SECONDS_MAX)
        assert _fetch(cluster, f"{url}/readyz")[0] == 503
        _check_status(cluster, "The disk of n1 hangs", 'forge_disk_hanging{node="n1"}')
    cluster.wait_until_healthy()
    cluster.forge("cluster status")


def slow_all_disks(cluster, report):
    cluster.start(3)
    term = cluster.get("/v1/cluster")["term"]
    job_count = 0
    with faults.disks_slow(SLOW_SYNC_SECONDS):
        end = time.monotonic() + SLOW_SECONDS
        while time.monotonic() < end:
            cluster.forge(JOB, seconds=SLOW_SECONDS, variables={"FORGE_WAIT_FOR_HUB": "1"})
            job_count += 1
    report.note(f"{job_count} jobs succeeded")
    assert cluster.get("/v1/cluster")["term"] == term, "there was an election"


def cut_links(cluster, report):
    cluster.start(3)
    cluster.forge("cluster set --leader n1")
    with faults.link_cut(cluster, "n2", "n3"):
        _check_status(cluster, "n2 and n3 cannot reach each other", 'forge_link_broken{node="n2",peer="n3"}')
    wait_until(lambda: cluster.run([FORGE, "cluster", "status"]).returncode == 0, "the link to work again")

    url = cluster.urls["n3"]
    _start_waiting_clients(cluster, url)
    with faults.link_cut(cluster, "n1", "n3"):
        _check_clients(cluster, report, url, time.monotonic(), RECONNECT_SECONDS_MAX)
        explanation = "n3 cannot reach the leader n1, but n2 can"
        _check_status(cluster, explanation, 'forge_link_broken{node="n1",peer="n3"}')
        own_view = cluster.forge(f"cluster status --local --url {url}", code=DEGRADED)
        assert explanation in own_view and "recover" not in own_view, own_view
        try:
            cluster.get("/v1/jobs", "n3")
            raise AssertionError("n3 has answered without a leader")
        except urllib.error.HTTPError as error:
            assert explanation in json.load(error)["detail"]


def _start_balancer(cluster):
    """Put the nodes behind the shipped configuration, and advertise it as the manual says."""
    request = f"-newkey ed25519 -nodes -keyout forge.key -subj /CN=balancer -addext subjectAltName=IP:{BALANCER}"
    cluster.sh(f"openssl req -x509 -CA n1/ca.pem -CAkey n1/ca.key {request} -addext basicConstraints=CA:FALSE >forge.crt")
    cluster.sh("cat forge.crt forge.key > forge.pem; cp n1/ca.pem forge-ca.pem")
    config = (ROOT / "hub/packaging/haproxy.cfg").read_text().replace("/etc/haproxy/", "")
    # HAProxy compares names only, and here the balancer has none. A node's certificate also has this one.
    config = config.replace("forge.example.org", "localhost")
    for node in cluster.nodes:
        config = config.replace(f"hub{node[1:]}.example.org", cluster.address(node))
    Path("haproxy.cfg").write_text(config)
    program = shutil.which("haproxy")
    assert program, "haproxy is not on the PATH; see tests/install-tools"
    cluster.spawn("haproxy", [program, "-f", "haproxy.cfg"])
    for node in cluster.nodes:
        own = cluster.address(node)
        cluster.stop(node)
        cluster.start_node(node, f"--advertise {BALANCER}:443 --advertise-agents {own} --advertise-peers {own}")
        cluster.wait_until_healthy()


def cut_link_behind_balancer(cluster, report):
    cluster.start(3)
    _start_balancer(cluster)
    url = f"https://{BALANCER}"
    # All clients have one address, and so get the same node once all three have passed their checks.
    time.sleep(3)
    victim = json.loads(_fetch(cluster, f"{url}/version")[1])["node"]
    leader = next(node for node in cluster.nodes if node != victim)
    cluster.forge(f"cluster set --leader {leader}")
    # One agent has only the balancer, and the other starts on the same node without it.
    for agent, hub in {"a1": url, "a2": f"{cluster.address(victim)}:{cluster.port + 1}"}.items():
        cluster.stop(agent)
        cluster.restart_with(agent, ["--hub", hub])
    _start_waiting_clients(cluster, url)
    with faults.link_cut(cluster, leader, victim):
        _check_clients(cluster, report, url, time.monotonic(), RECONNECT_SECONDS_MAX)
        assert json.loads(_fetch(cluster, f"{url}/version")[1])["node"] != victim
