"""The four named uses at once, on a declared cluster of three nodes, through three faults.

A REST client submits one job after another for the project `ocean`. The project `land` has filled the only machine that
can run all of those jobs, so its tasks have to be preempted. The reference agent in Python takes a share of the work,
and `forge audit follow` copies every event to a file. All of this goes on while the leader's disk hangs, while a link
is cut, and while a node loses its volume. Each feature has its own tests; this one finds what they do to each other.
"""

import hashlib
import http.client
import itertools
import json
import os
import shutil
import subprocess
import threading
import time
from decimal import Decimal
from pathlib import Path

import faults
from cluster import FORGE, ROOT, Cluster, wait_until
from isolated import IsolatedCluster
from rest import Rest
from scenario import run

NODES = ["n1", "n2", "n3"]
PROVIDERS = ["acme", "indie"]
AGENT_CPUS = 4
CREDITS = 1000
#: How many of the REST client's jobs have to succeed during each fault. Its jobs come in three sorts.
JOBS_PER_FAULT = 9
FAULT_SECONDS_MAX = 180
REQUEST_SECONDS_MAX = 10
EXAMPLE_AGENT = ROOT / "hub/examples/agent"
#: A task of `land`. It runs until the faults are over, and saves a checkpoint if it is preempted.
LONG_TASK = """
trap 'touch state; exit 85' TERM
until [ -e shared/over ]; do sleep 0.2; done
echo $(($1 * $1))
"""


class DeclaredCluster(IsolatedCluster):
    """Three nodes that all start with the same command. Their names here need not be their IDs."""

    def found(self):
        names = ",".join(f"{self.address(node)}:{self.port}" for node in NODES)
        self.forge(f"hub secrets secrets --nodes {names}")
        for node in NODES:
            address = f"{self.address(node)}:{self.port}"
            options = f"--data {node} --listen {address} --nodes {names} --secret-file secrets/nodes.env"
            self.spawn(node, [FORGE, "hub", "start", *options.split()])
            self.urls[node] = f"https://{address}"
        self.variables["SSL_CERT_FILE"] = self.ca
        self.wait_until_whole()

    def wait_until_whole(self):
        wait_until(lambda: self.run([FORGE, "cluster", "status"]).returncode == 0, "a whole cluster")

    def leader(self):
        leader = super().leader()
        return next(node for node in NODES if self.get("/version", node)["node"] == leader)

    @property
    def admin_key(self):
        return (self.folder / "secrets/admin.key").read_text().strip()

    @property
    def ca(self):
        return str(self.folder / "secrets/ca.pem")


def request_number(number):
    """Return the REST client's request with this number."""
    if number % 3 == 0:
        return {"kind": "monte_carlo", "spec": {"model": "pi", "samples": 2_000_000, "seed": number}}
    if number % 3 == 1:
        return {"kind": "null", "spec": {"shards": 10 + number, "sleep_us": 10_000}}
    argv = ["sh", "-c", "seq $0 | sha256sum", "{n}"]
    each = [{"name": "n", "values": [number, 10 * number, 100 * number]}]
    return {"kind": "command", "spec": {"argv": argv, "each": each}}


class RestClient(threading.Thread):
    """Runs one job after another, and fails over as the guide for integrators says."""

    def __init__(self, urls, key):
        super().__init__(daemon=True)
        self.key = key
        self._nodes = itertools.cycle(Rest(url, key, REQUEST_SECONDS_MAX) for url in urls)
        self._node = next(self._nodes)
        self.should_stop = threading.Event()
        #: The finished jobs, in the order of their requests.
        self.jobs = []

    def send(self, method, path, body=None, headers=None):
        """Return a successful reply. Repeats the request on the next node if that may help."""
        while True:
            try:
                reply = self._node.send(method, path, body, headers)
                if reply.status < 300:
                    return reply
                assert reply.json["retryable"], reply.json
            except (OSError, http.client.HTTPException):
                pass
            self._node = next(self._nodes)
            time.sleep(0.3)

    def run(self):
        while not self.should_stop.is_set():
            number = len(self.jobs)
            request = request_number(number) | {"allow_wait": True}
            job = self.send("POST", "/v1/jobs", request, {"Idempotency-Key": f"request-{number}"}).json
            while job["state"] not in ("succeeded", "failed", "cancelled"):
                job = self.send("GET", f"/v1/jobs/{job['id']}?wait=5s").json
            self.jobs.append(job)

    def wait_for_more_jobs(self):
        count = len(self.jobs) + JOBS_PER_FAULT
        wait_until(lambda: len(self.jobs) >= count or not self.is_alive(), "more jobs", FAULT_SECONDS_MAX)
        assert self.is_alive(), "the REST client has failed"


def add_projects_and_agents(cluster):
    """Return an API key for each project. The provider `acme` runs our agent, and `indie` the one in Python."""
    keys = {}
    for provider in PROVIDERS:
        cluster.forge(f"provider create {provider}")
    for project in ("ocean", "land"):
        cluster.forge(f"project create {project}")
        cluster.forge(f"project credits {project} {CREDITS}")
        for provider in PROVIDERS:
            cluster.forge(f"project set {project} --allow-provider {provider}")
        keys[project] = cluster.json(f"key create tests --project {project}")["key"]
    cluster.forge("cluster set --preempt-after 2s")

    shared = cluster.folder / "shared"
    shared.mkdir()
    shared.chmod(0o777)
    cluster.project = "ocean"
    options = f"--allow-project land --memory 8GiB --volume land:shared={shared}:rw"
    cluster.add_agent("a1", options, AGENT_CPUS, "--provider acme --anchor")

    token = cluster.forge("invite --provider indie -o id")
    options = "--data indie --cpus 1 --run-commands-unconfined-for ocean"
    cluster.spawn("indie", [os.environ["AGENT_PYTHON"], EXAMPLE_AGENT / "agent.py", token, *options.split()])
    return keys


def fill_machine(cluster, key):
    """Start a job of `land` that holds all of a1's CPUs, and return its ID."""
    Path("land").mkdir()
    Path("land/long.sh").write_text(LONG_TASK)
    options = f"--each n=1..{AGENT_CPUS} --time-limit 1h --volume shared:rw --checkpoint state --input long.sh"
    job = cluster.forge(f"run --key {key} --detach -o id {options} -- bash long.sh {{n}}", cwd="land")
    wait_until(lambda: cluster.json(f"job show {job} --key {key}")["progress"]["running"] == AGENT_CPUS, "its tasks")
    return job


def inject_faults(cluster, client, report):
    client.wait_for_more_jobs()
    with faults.disk_hanging(cluster.leader()):
        client.wait_for_more_jobs()
    cluster.wait_until_whole()
    report.note("the leader's disk has hung")

    leader = cluster.leader()
    with faults.link_cut(cluster, leader, next(node for node in NODES if node != leader)):
        client.wait_for_more_jobs()
    cluster.wait_until_whole()
    report.note("a link of the leader has been cut")

    leader = cluster.leader()
    cluster.kill(leader)
    shutil.rmtree(leader)
    client.wait_for_more_jobs()
    cluster.respawn(leader)
    wait_until(lambda: "n4" in cluster.members(), "the node to join again")
    client.wait_for_more_jobs()
    cluster.wait_until_whole()
    report.note("the leader has lost its volume")


def check_results(cluster, client):
    """Compare commands with local runs, and built-in kinds with a new hub that has had no faults."""
    assert [job["state"] for job in client.jobs] == ["succeeded"] * len(client.jobs)
    listed = [job["id"] for job in client.send("GET", "/v1/jobs?limit=500").json["data"]]
    assert sorted(listed) == sorted(job["id"] for job in client.jobs), "each request must have made exactly one job"
    with Cluster() as local:
        ready = local.start_dev("--agents 1")
        hub = Rest(ready["urls"][0], local.json("context list --current --show-key")["key"])
        for number, job in enumerate(client.jobs):
            request = request_number(number)
            if request["kind"] != "command":
                assert job["result"]["digest"] == hub.run(request)["result"]["digest"], job
                continue
            for task, n in enumerate(request["spec"]["each"][0]["values"]):
                lines = subprocess.check_output(["seq", str(n)])
                printed = cluster.forge(f"logs {job['id']} --task {task} --key {client.key}")
                assert printed == f"{hashlib.sha256(lines).hexdigest()}  -", (job["id"], task, printed)


def check_preempted_job(cluster, job, key):
    cluster.forge(f"job wait {job} --key {key}")
    printed = [cluster.forge(f"logs {job} --task {task} --key {key}") for task in range(AGENT_CPUS)]
    assert printed == [str(n * n) for n in range(1, AGENT_CPUS + 1)], printed
    assert cluster.get(f"/v1/events?subject={job}&type=preemption.ordered")["data"], "nothing was preempted"


def total(rows, field):
    return sum(Decimal(row[field]) for row in rows)


def check_statements(cluster, keys):
    accounts = cluster.get("/v1/ledger/accounts?all=true&limit=500")["data"]
    balances = {row["account"]: Decimal(row["balance"]) for row in accounts}
    for project in cluster.get("/v1/projects")["data"]:
        if project["name"] in keys:
            spending = Rest(cluster.urls["n1"], keys[project["name"]]).get("/v1/ledger/spending?by=day").json["data"]
            spent = CREDITS - balances[f"project:{project['id']}:available"]
            assert total(spending, "spent") == spent > 0, (spending, spent)
    for provider in cluster.get("/v1/providers")["data"]:
        if provider["name"] in PROVIDERS:
            earnings = cluster.get(f"/v1/providers/{provider['id']}/earnings")["data"]
            owed = sum(balances.get(f"provider:{provider['id']}:{part}", 0) for part in ("held", "payable"))
            assert total(earnings, "earned") == owed > 0, (provider["name"], earnings, owed)


def check_log_and_follower(cluster, report):
    cluster.forge("audit export log.forge")
    cluster.forge("audit verify log.forge --write-json log.ndjson")
    *events, _trailer = map(json.loads, Path("log.ndjson").read_text().splitlines())
    wait_until(lambda: int(Path("all.cursor").read_text().split()[0]) >= len(events), "the follower", 300)
    followed = map(json.loads, Path("followed.ndjson").read_text().splitlines()[: len(events)])
    for event, copy in itertools.zip_longest(events, followed):
        assert copy and all(event[field] == copy[field] for field in ("index", "type", "data")), (event, copy)
    report.note(f"the log verifies, and the follower has all of its {len(events)} events")


def scenario(cluster, report):
    cluster.found()
    follow = "audit follow --cursor all.cursor --after-event 0 -- tee -a followed.ndjson"
    cluster.spawn("follower", [FORGE, *follow.split()])
    keys = add_projects_and_agents(cluster)
    long_job = fill_machine(cluster, keys["land"])
    client = RestClient(cluster.urls.values(), keys["ocean"])
    client.start()

    inject_faults(cluster, client, report)
    client.should_stop.set()
    client.join(FAULT_SECONDS_MAX)
    Path("shared/over").touch()
    report.note(f"the REST client has run {len(client.jobs)} jobs")

    with report.checking("the preempted job"):
        check_preempted_job(cluster, long_job, keys["land"])
    with report.checking("the results"):
        check_results(cluster, client)
    with report.checking("the statements"):
        check_statements(cluster, keys)
    with report.checking("the log"):
        check_log_and_follower(cluster, report)
    for name in ("a1", "indie", "follower"):
        with report.checking(name):
            assert cluster.processes[name].poll() is None, f"it has exited: {cluster.log(name)[-2000:]}"


if __name__ == "__main__":
    run("together", scenario, DeclaredCluster)
