"""Checks an agent against the protocol's specification, with a real hub of three nodes.

    conformance.py -- COMMAND…

COMMAND starts the agent. In it, {token} stands for an enrolment token, {data} for an empty folder in which the agent
keeps its identity, and {project} for the project whose commands it may run. See README.md.
"""

import json
import os
import shutil
import signal
import ssl
import sys
import tempfile
import time
import urllib.error
import urllib.request
import uuid
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "harness"))

from cluster import Cluster, wait_until

SPECIFICATION = "hub/docs/reference/agent-protocol.md"
#: How long the agent gets for anything that should take a moment.
PATIENCE_SECONDS = 20
#: Longer than the idle timeout of a connection.
FREEZE_SECONDS = 8


class Violation(Exception):
    """The agent has broken the section of the specification that has this anchor."""

    def __init__(self, section, detail):
        super().__init__(detail)
        self.section = section


def require(condition, section, detail):
    if not condition:
        raise Violation(section, detail)


class Trial:
    """A hub, and the agent under test."""

    def __init__(self, cluster, command):
        self.cluster = cluster
        cluster.start(3)
        # An anchor is trusted from the start, so it gets many shards at once.
        token = cluster.json("invite --provider owner --anchor")["token"]
        data = cluster.folder / "agent"
        data.mkdir()
        values = {"{token}": token, "{data}": str(data), "{project}": cluster.project}
        for placeholder, value in values.items():
            command = [word.replace(placeholder, value) for word in command]
        self.command = command

    def start_agent(self):
        # The agent runs in the caller's folder, and gets none of the variables with which the test reaches the hub.
        hidden = ["-u", "FORGE_URL", "-u", "FORGE_KEY", "-u", "FORGE_CA"]
        self.cluster.spawn("agent", ["env", *hidden, "-C", os.getcwd(), *self.command])

    @property
    def process(self):
        return self.cluster.processes["agent"]

    def request(self, path, body=None):
        """Send a request to a node that is running, and repeat it while the hub has no leader."""
        cluster = self.cluster
        context = ssl.create_default_context(cafile=cluster.ca)
        headers = {"Authorization": f"Bearer {cluster.admin_key}", "Idempotency-Key": str(uuid.uuid4())}
        if isinstance(body, dict):
            headers["Content-Type"] = "application/json"
            body = json.dumps(body).encode()

        def send():
            node = next(node for node in cluster.nodes if cluster.processes[node].poll() is None)
            request = urllib.request.Request(cluster.urls[node] + path, body, headers)
            try:
                with urllib.request.urlopen(request, timeout=20, context=context) as reply:
                    return json.load(reply)
            except urllib.error.HTTPError as error:
                if error.code < 500:
                    raise RuntimeError(f"{path}: {error.read().decode()}") from None
                raise

        return wait_until(send, f"an answer to {path}")

    def events(self, types, job=None):
        """Return the data of the first 500 events that have these types."""
        subject = f"&subject={job}" if job else ""
        return [event["data"] for event in self.request(f"/v1/events?type={types}{subject}&limit=500")["data"]]

    def agent(self):
        return self.request("/v1/agents")["data"][0]

    def expect(self, condition, section, complaint, seconds=PATIENCE_SECONDS):
        """Return the first true value of `condition()`, or blame the agent if there is none in time."""

        def has_outcome():
            # A condition may raise a violation of its own, which says more than that the agent has exited.
            value = condition()
            require(value or self.process.poll() is None, section, f"{complaint}, and has exited")
            return value

        try:
            return wait_until(has_outcome, seconds=seconds)
        except AssertionError as error:
            if not str(error).startswith("waited"):
                raise
            raise Violation(section, f"{complaint} within {seconds} s") from None

    def submit(self, kind, spec):
        return self.request("/v1/jobs", {"kind": kind, "spec": spec, "verify": "none", "allow_wait": True})["id"]

    def submit_null(self, shards, seconds):
        return self.submit("null", {"shards": shards, "sleep_us": int(seconds * 1e6), "payload_bytes": 3})

    def start_null(self, shards, seconds):
        """Submit a job, and return it once the agent is computing it."""
        job = self.submit_null(shards, seconds)
        self.expect(lambda: self.events("shard.assigned", job), "hello-agent-18", "the agent has got no shard")
        # An assignment is in the log just before it reaches the agent.
        time.sleep(0.5)
        return job

    def job(self, job):
        return self.request(f"/v1/jobs/{job}")

    def finish(self, job, section, complaint, seconds=PATIENCE_SECONDS):
        """Wait for a job to end, and return it. A failed attempt or a rejected result is a violation."""

        def ended():
            status = self.job(job)
            for failure in self.events("shard.reported_failed", job):
                if failure["code"] == "question_mismatch":
                    raise Violation("answer-agent-17", "the question digest of an answer is wrong")
                require(failure["code"] == "not_started_in_time", section, f"an attempt has failed: {failure}")
            form = "the-null-kind" if status["kind"] == "null" else "the-result-of-a-task"
            for rejection in self.events("result.rejected", job):
                raise Violation(form, f"the hub has rejected a result: {rejection}")
            return status if status["state"] in ("succeeded", "failed", "cancelled") else None

        return self.expect(ended, section, complaint, seconds)

    def require_first_attempts(self, job, section, complaint):
        attempts = {accepted["attempt"] for accepted in self.events("result.accepted", job)}
        require(attempts == {1}, section, complaint)

    def run_command(self, section, spec, state="succeeded"):
        """Run a command job, and return its tasks and the folder with their outputs."""
        job = self.submit("command", spec)
        status = self.finish(job, section, "the agent has not finished a command")
        tasks = self.request(f"/v1/jobs/{job}/tasks")["data"]
        require(status["state"] == state, section, f"the job of {spec['argv']} has {status['state']}: {tasks[0]}")
        folder = self.cluster.folder / job
        if state == "succeeded" and spec.get("outputs"):
            self.cluster.forge(f"job result {job} --save {folder}")
        return tasks, folder

    def upload(self, text):
        return self.request("/v1/blobs", text.encode())["digest"]


def enrolment(trial):
    trial.start_agent()
    trial.expect(lambda: trial.events("agent.enrolled"), "enrolment", "the agent has not enrolled")

    def has_joined():
        for rejection in trial.events("agent.rejected"):
            raise Violation("connecting", f"the hub has refused the greeting: {rejection['reason']}")
        return trial.events("agent.joined")

    trial.expect(has_joined, "starting-a-session", "the agent has sent no valid Hello")


def results(trial):
    job = trial.submit_null(shards=100, seconds=0.001)

    def has_delivered_all():
        accepted = [run for event in trial.events("result.accepted", job) for run in event["shards"]]
        count = sum(last - first + 1 for first, last in accepted)
        return count >= 100 or trial.events("shard.reported_failed,result.rejected", job)

    trial.expect(has_delivered_all, "computing-a-shard", "the agent has not returned 100 short shards")
    # A job with all of its results waits only for their signatures.
    trial.finish(job, "signing-results", "the agent has not signed its results correctly", seconds=10)


def reports(trial):
    job = trial.start_null(shards=1, seconds=6)

    def reported():
        status = trial.job(job)
        require(status["state"] == "running", "keeping-leases-alive", "a shard has run for 6 s without a report")
        # A job also shows 99% while it waits for the signature of its last result, which needs no report.
        return 0 < status["progress"]["percent"] < 99

    trial.expect(reported, "keeping-leases-alive", "the agent has reported no progress")
    trial.finish(job, "computing-a-shard", "the agent has not returned a shard")


def files(trial):
    if "command" not in (trial.agent()["kinds"] or ["command"]) or not trial.agent()["commands"]["projects"]:
        return "the agent offers no commands"
    check_parameters(trial)
    check_inputs_and_outputs(trial)
    check_failures(trial)


def check_parameters(trial):
    script = 'printf \'{{"words": "%s", "same": %s}}\' "$1 $FORGE_PARAM_n $MODE" $(($2 == FORGE_SEED))'
    spec = {
        "argv": ["sh", "-c", script, "sh", "{file.stem} {{n}} {task}", "{seed}"],
        "each": [{"name": "n", "from": 1, "to": 3, "step": 2}, {"name": "file", "values": ["a/b.tar.gz", "c"]}],
        "env": {"MODE": "fast-{n}"},
    }
    tasks, _ = trial.run_command("running-the-command", spec)
    expected = ["b.tar {n} 0 1 fast-1", "c {n} 1 1 fast-1", "b.tar {n} 2 3 fast-3", "c {n} 3 3 fast-3"]
    require(
        all(task.get("fields") for task in tasks), "the-result-of-a-task", "the last line of stdout is not in `fields`"
    )
    got = [task["fields"]["words"] for task in tasks]
    require(got == expected, "parameters-and-templates", f"the tasks got {got}, and not {expected}")
    require(all(task["fields"]["same"] for task in tasks), "running-the-command", "FORGE_SEED differs from {seed}")


def check_inputs_and_outputs(trial):
    text = "".join(f"line {number}\n" for number in range(100_000))
    # Thirty equal files need a stored list of outputs, and slices that do not overlap.
    script = "cp in/data.txt copy.txt; for i in $(seq 30); do echo same > many/$i.txt; done; touch many/not-an-output"
    spec = {"argv": ["sh", "-c", script], "inputs": {"in/data.txt": trial.upload(text)}}
    _, folder = trial.run_command("running-the-command", spec | {"outputs": ["copy.txt", "many/*.txt"]})
    saved = {str(file.relative_to(folder)): file.read_text() for file in folder.rglob("*") if file.is_file()}
    expected = {"copy.txt": text} | {f"many/{number}.txt": "same\n" for number in range(1, 31)}
    wrong = sorted(path for path in saved.keys() | expected.keys() if saved.get(path) != expected.get(path))
    require(not wrong, "collecting-outputs", f"these outputs are missing, surplus or wrong: {wrong[:5]}")


def check_failures(trial):
    failures = [
        ("the-result-of-a-task", "exit", {"argv": ["sh", "-c", "echo why >&2; exit 3"]}),
        ("the-result-of-a-task", "missing_output", {"argv": ["true"], "outputs": ["absent"]}),
        ("running-the-command", "timeout", {"argv": ["sleep", "600"], "time_limit": "1s"}),
    ]
    for section, cause, spec in failures:
        (task,), _ = trial.run_command(section, spec, state="failed")
        require(task["cause"] == cause, section, f"{spec} should fail with `{cause}`, not {task['cause']}")


def cancellation(trial):
    long = trial.start_null(shards=trial.agent()["cpus"], seconds=600)
    trial.request(f"/v1/jobs/{long}/cancel", {})
    short = trial.submit_null(shards=1, seconds=0)
    trial.finish(short, "cancellation", "the agent has not freed the CPUs of cancelled shards", seconds=10)


def lost_connection(trial):
    # One shard ends while the agent has no connection. With a second CPU, another is still running afterwards.
    durations = [FREEZE_SECONDS / 2, FREEZE_SECONDS + 3][: trial.agent()["cpus"]]
    jobs = [trial.start_null(shards=1, seconds=seconds) for seconds in durations]
    node = trial.cluster.processes[trial.agent()["node"]]
    node.send_signal(signal.SIGSTOP)
    time.sleep(FREEZE_SECONDS)
    node.send_signal(signal.SIGCONT)
    for job in jobs:
        trial.finish(job, "reconnecting", "after a lost connection, the agent has not returned its shard")
        trial.require_first_attempts(job, "reconnecting", "the agent has lost its lease with its connection")


def killed_leader(trial):
    cluster = trial.cluster
    # The agent then loses its own node too, and has to find another.
    node = trial.agent()["node"]
    if cluster.leader() != node:
        cluster.forge(f"cluster set --leader {node}")
    job = trial.start_null(shards=50 * trial.agent()["cpus"], seconds=0.05)
    cluster.kill(node)
    trial.finish(job, "reconnecting", "after its node was killed, the agent has not finished on another", seconds=40)
    cluster.resume(node)


def restart(trial):
    job = trial.start_null(shards=2, seconds=1)
    os.killpg(trial.process.pid, signal.SIGKILL)
    trial.process.wait()
    session_count = len(trial.events("agent.joined"))
    trial.start_agent()
    # On a busy machine, the job may have ended before the agent was killed, and then shows nothing.
    trial.expect(
        lambda: len(trial.events("agent.joined")) > session_count,
        "enrolled-hub-4",
        "the restarted agent has not connected",
    )
    trial.expect(
        lambda: trial.job(job)["state"] == "succeeded", "enrolled-hub-4", "the restarted agent has not resumed"
    )


def drain(trial):
    job = trial.start_null(shards=1, seconds=3)
    trial.process.terminate()
    trial.expect(lambda: trial.process.poll() is not None, "shutting-down", "the agent has not exited after SIGTERM")
    require(trial.process.returncode == 0, "shutting-down", f"the agent has exited with {trial.process.returncode}")
    require(trial.events("result.accepted", job), "shutting-down", "the agent has left without finishing its shard")
    require(trial.events("agent.lost")[-1]["reason"] == "left", "shutting-down", "the agent has not sent Leaving")
    state = trial.request(f"/v1/jobs/{job}?wait=5s")["state"]
    require(state == "succeeded", "shutting-down", "the agent has left without signing its last result")


def audit(trial):
    require(not trial.events("credit.voided"), "signing-results", "some results were not signed in time")
    archive = trial.cluster.folder / "log.forge"
    trial.cluster.forge(f"audit export {archive}")
    report = trial.cluster.json(f"audit verify {archive}")
    require(report["ok"] and report["signatures_checked"] > 0, "signing-results", f"the log does not verify: {report}")


STEPS = [enrolment, results, reports, files, cancellation, lost_connection, killed_leader, restart, drain, audit]


def check(command):
    """Run the steps up to the first violation, and return whether there was none."""
    folder = tempfile.mkdtemp(prefix="forge-conformance-")
    with Cluster(folder) as cluster:
        trial = Trial(cluster, command)
        for step in STEPS:
            name = step.__name__.replace("_", " ")
            try:
                reason_to_skip = step(trial)
            except Violation as violation:
                print(f"FAIL {name}: {violation}\n     see {SPECIFICATION}#{violation.section}")
                print(f"     the agent's output is in {folder}/agent.log and agent.out")
                return False
            print(f"skip {name}: {reason_to_skip}" if reason_to_skip else f"ok   {name}", flush=True)
    shutil.rmtree(folder, ignore_errors=True)
    return True


if __name__ == "__main__":
    if sys.argv[1:2] != ["--"] or len(sys.argv) < 3:
        sys.exit(__doc__)
    sys.exit(0 if check(sys.argv[2:]) else 1)
