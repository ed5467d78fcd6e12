"""An upgrade between cluster formats, on three nodes that are 150 ms apart, have 5 Mbit/s uplinks and hold many jobs.

Usage: OLD_FORGE=OLD FORGE=NEW python3 upgrade.py [JOBS]

Prints one JSON line with the longest write during the upgrade, and the median write before it. Fails if a write fails or
is applied twice, if a job is lost, or if a running task starts again. For the requirements, see wan.py.
"""

import http.client
import json
import os
import shutil
import ssl
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import wan

from cluster import wait_until

OLD = os.path.abspath(os.environ["OLD_FORGE"])
CONNECTIONS = 50
REFUSALS_MAX = 100
# The agent is too small for this job, so it stays queued.
QUEUED_JOB = {"kind": "command", "allow_wait": True, "requirements": {"cpus": 64}, "spec": {"argv": ["true"]}}
LONG_TASK = "echo started >> shared/starts; until [ -e shared/done ]; do sleep 0.2; done"


class InstalledCluster(wan.WideAreaCluster):
    def binary(self, name):
        return OLD if name == "agent" else self.folder / "forge"


def install(binary):
    shutil.copy(binary, "staged")
    os.replace("staged", "forge")


def forge(host, *arguments):
    done = host.forge(*arguments, timeout=900)
    assert done.ok, f"{arguments}: {done.said}"
    return done


def request_all(client, node, method, paths, body=None):
    """Sends a request for each path, and returns the responses in no particular order."""

    def send(share):
        tls = ssl.create_default_context(cafile=os.environ["FORGE_CA"])
        connection = http.client.HTTPSConnection(node.ip, 7400, context=tls, timeout=60)
        headers = {"Authorization": f"Bearer {os.environ['FORGE_KEY']}", "Content-Type": "application/json"}
        responses = []
        refusal_count = 0
        while len(responses) < len(share):
            connection.request(method, share[len(responses)], body and json.dumps(body), headers)
            response = connection.getresponse()
            content = json.load(response)
            if response.status == 429 and refusal_count < REFUSALS_MAX:
                refusal_count += 1
                time.sleep(1)
                continue
            assert response.status < 300, content
            responses.append(content)
        return responses

    shares = [paths[first::CONNECTIONS] for first in range(CONNECTIONS)]
    with ThreadPoolExecutor(CONNECTIONS, initializer=client.enter) as threads:
        return [response for responses in threads.map(send, shares) for response in responses]


def timed_write(client):
    return forge(client, "project", "credits", "counter", 1).seconds


def releases(client):
    return {member["version"] for member in client.json("cluster", "status")["members"]}


def start_long_task(cluster):
    Path("shared").mkdir()
    Path("shared").chmod(0o777)
    cluster.add_agent("agent", f"--volume=shared={cluster.folder}/shared:rw")
    cluster.spawn("client", [OLD, "run", "--volume", "shared:rw", "--", "sh", "-c", LONG_TASK])
    wait_until(Path("shared/starts").exists, "the task to start")
    return cluster.processes["client"]


def main(cluster, nodes, job_count=9000):
    client = wan.Host("client")
    wan.Host("agent", rtt=75)
    install(OLD)
    cluster.start(len(nodes))
    forge(client, "project", "create", "counter")
    task = start_long_task(cluster)
    jobs = request_all(client, nodes[0], "POST", ["/v1/jobs"] * job_count, QUEUED_JOB)

    for node in nodes:
        node.rtt = 75
        node.up = 5
    before = [timed_write(client) for _ in range(10)]
    old_releases = releases(client)
    install(wan.FORGE)
    during = []
    with ThreadPoolExecutor() as thread:
        upgrade = thread.submit(forge, client, "cluster", "upgrade", "--yes")
        while not upgrade.done():
            during.append(timed_write(client))
    upgrade_seconds = upgrade.result().seconds
    assert releases(client).isdisjoint(old_releases), "a node still runs the old release"

    Path("shared/done").touch()
    assert task.wait(90) == 0, "the task has failed"
    assert Path("shared/starts").read_text() == "started\n", "the task has started again"
    balances = {project["name"]: float(project["available"]) for project in client.json("project", "list")["data"]}
    assert balances["counter"] == len(before + during), f"{len(before + during)} writes led to {balances}"
    for node in nodes:
        node.rtt = 0
        node.up = None
    jobs = request_all(client, nodes[0], "GET", [f"/v1/jobs/{job['id']}" for job in jobs])
    states = {job["state"] for job in jobs}
    assert states.isdisjoint({"succeeded", "failed", "cancelled"}), f"the queued jobs are now {states}"
    figures = {
        "jobs": job_count,
        "upgrade_s": round(upgrade_seconds, 1),
        "median_write_before_s": round(statistics.median(before), 2),
        "longest_write_s": round(max(during), 2),
    }
    print(json.dumps({"command": "upgrade.py", "figures": figures}))


if __name__ == "__main__":
    hosts = [wan.Host(name) for name in ("n1", "n2", "n3")]
    with InstalledCluster(*hosts) as started:
        main(started, hosts, *map(int, sys.argv[1:]))
