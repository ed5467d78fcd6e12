"""The scenarios of an upgrade. Start this with check.sh."""

import functools
import hashlib
import itertools
import subprocess
import sys
from pathlib import Path

from cluster import wait_until
from history import ANALYSIS, History
from installation import NEW, OLD, InstalledCluster
from mishaps import cancelled, straggler
from pool import pool
from scenario import run
from traffic import TASK_OPTIONS, traffic, wait_for_calls
from unfinished import CHANGED_JOB, check_planned_again, half_finished_jobs, pause_midway

#: The exit code of `forge audit verify` if it has found no fault, but needs another release for some events.
PARTLY_VERIFIED = 10


def reinstall(cluster, name):
    cluster.install(name, NEW)
    cluster.stop(name)
    cluster.resume(name)


def digests(folder):
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in Path(folder).rglob("*") if path.is_file()}


def check_refusal(binary, reason):
    """Check that `binary` leaves the directory of n1 alone, and gives this reason."""
    before = digests("n1")
    done = subprocess.run([binary, "hub", "start", "--data", "n1"], capture_output=True, text=True, timeout=60)
    assert done.returncode != 0 and reason in done.stderr, done
    changed = {path for path, _ in before.items() ^ digests("n1").items()}
    assert not changed, f"a refused start has changed {changed}"


def restart(cluster):
    reinstall(cluster, "n1")


def crash(cluster):
    cluster.kill("n1")
    cluster.install("n1", NEW)
    cluster.resume("n1")


def command(cluster):
    for node in cluster.nodes:
        cluster.install(node, NEW)
    cluster.forge("cluster upgrade --dry-run")
    cluster.forge("cluster upgrade --yes", binary=NEW, seconds=180)


def check_releases(cluster):
    cluster.wait_until_healthy()
    nodes = {member["version"] for member in cluster.members().values()}
    assert nodes == {cluster.release(NEW)}, f"the nodes run {nodes}"
    agents = {agent["release"] for agent in cluster.get("/v1/agents")["data"] if agent["region"] != "pool"}
    assert agents == {cluster.release(OLD)}, f"the agents run {agents}"


def check_new_agent(cluster, history):
    """Upgrade one of the agents, and repeat a job that the old release has run."""
    reinstall(cluster, "a2")
    job = cluster.forge(f"{ANALYSIS} --allow-wait", binary=NEW)
    cluster.forge(f"job wait {job}")
    history.check_same_analysis(job)


def check_mixed_agents(cluster):
    """The agents of both releases run the jobs of both clients."""
    for agent, client in itertools.product(("a1", "a2"), (OLD, NEW)):
        cluster.forge(f"run --region {agent} {TASK_OPTIONS} -- true", binary=client)


def check_audit(cluster, export):
    """The new binary alone leaves a part of the log open. With the old one, it gives one verdict."""
    cluster.forge(f"audit export {export}", binary=NEW)
    alone = cluster.json(f"audit verify {export}", binary=NEW, code=PARTLY_VERIFIED)
    assert [part["check"] for part in alone["ranges"]] == ["folded", "derived"], alone
    joined = cluster.json(f"audit verify {export} --with {OLD}", binary=NEW)
    assert joined["status"] == "valid", joined


def check_new_node(cluster):
    """A node that has never run the old release joins, and serves the jobs from before the upgrade."""
    cluster.install("n7", NEW)
    cluster.add_node("n7")
    wait_until(lambda: job_ids(cluster, "n7") == job_ids(cluster, "n1"), "n7 to have the jobs")


def job_ids(cluster, node):
    return [job["id"] for job in cluster.get("/v1/jobs", node)["data"]]


def check_restore(cluster, history, backup, node):
    cluster.forge(f"backup verify {backup}", binary=NEW)
    cluster.forge(f"backup restore {backup} --data {node} --listen {cluster.address(node)}:{cluster.port}", binary=NEW)
    cluster.install(node, NEW)
    cluster.urls.clear()
    cluster.start_node(node)
    history.check()
    check_audit(cluster, f"{node}.forge")


def upgrade(node_count, switch, cluster, report):
    cluster.start(node_count)
    history = History(cluster)
    changed_job = pause_midway(cluster, CHANGED_JOB)
    if switch is not command:
        # The node is down for as long as its operator takes, and a new command would give up after a few seconds.
        cluster.variables["FORGE_WAIT_FOR_HUB"] = "1"
    with (
        pool(cluster, report),
        half_finished_jobs(cluster, report),
        traffic(cluster, report),
    ):
        cluster.forge("backup create old-backup")
        switch(cluster)
    with report.checking("the releases"):
        check_releases(cluster)
    with report.checking("the earlier jobs, files, users and balances"):
        history.check()
    with report.checking("--reuse"):
        history.check_reuse()
    with report.checking("a repeated job"):
        check_new_agent(cluster, history)
    with report.checking("the half-finished job of a changed kind"):
        check_planned_again(cluster, changed_job)
    with report.checking("agents of both releases"):
        check_mixed_agents(cluster)
    with report.checking("the audit trail"):
        check_audit(cluster, "all.forge")
    with report.checking("a new node"):
        check_new_node(cluster)
    cluster.forge("backup create new-backup", binary=NEW)
    cluster.kill_all()
    with report.checking("a downgrade"):
        check_refusal(OLD, cluster.release(NEW))
    for backup, node in [("old-backup", "n8"), ("new-backup", "n9")]:
        with report.checking(f"restoring {backup}"):
            check_restore(cluster, history, backup, node)


def rolling(cluster, report):
    """Restart the nodes one at a time, as for a release of the same format. Calls must finish while each is away."""
    for node in ("n1", "n2", "n3"):
        cluster.install(node, NEW)
    cluster.start(3)
    with traffic(cluster, report):
        for node in cluster.nodes:
            cluster.stop(node)
            wait_for_calls()
            cluster.resume(node)
            cluster.wait_until_healthy()
    cluster.forge("audit export all.forge")
    cluster.forge("audit verify all.forge", binary=NEW)


def prepared(cluster, report):
    """The nodes wait to be replaced all at once, as containers do."""
    cluster.start(3)
    history = History(cluster)
    cluster.forge("cluster upgrade --prepare --yes", binary=NEW, seconds=180)
    for node in cluster.nodes:
        cluster.stop(node)
        cluster.install(node, NEW)
    for node in cluster.nodes:
        cluster.respawn(node)
    cluster.wait_until_healthy()
    history.check()


SCENARIOS = {
    "restart:1": functools.partial(upgrade, 1, restart),
    "crash:1": functools.partial(upgrade, 1, crash),
    "command:1": functools.partial(upgrade, 1, command),
    "command:2": functools.partial(upgrade, 2, command),
    "command:3": functools.partial(upgrade, 3, command),
    "command:5": functools.partial(upgrade, 5, command),
    "prepared:3": prepared,
    "rolling:3": rolling,
    "straggler:3": straggler,
    "cancelled:3": cancelled,
}


def main(names):
    unknown = set(names) - SCENARIOS.keys()
    if unknown:
        sys.exit(f"unknown scenarios {sorted(unknown)}; expected any of {', '.join(SCENARIOS)}")
    if len(names) == 1:
        run(names[0], SCENARIOS[names[0]], InstalledCluster)
    failed = [name for name in names if subprocess.run([sys.executable, __file__, name]).returncode]
    if failed:
        sys.exit(f"FAIL {' '.join(failed)}")
    print(f"OK {len(names)} scenarios")


if __name__ == "__main__":
    main(sys.argv[1:] or list(SCENARIOS))
