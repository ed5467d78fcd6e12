"""The soak: three nodes at a low rate of work, with faults, deletion, retention and pruning."""

import argparse
import collections
import hashlib
import itertools
import os
import random
import statistics
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import faults
import forge_hub
from cluster import wait_until
from isolated import IsolatedCluster
from replication import Upload
from scenario import CALL_OPTIONS, run

MIB = 1 << 20
#: A result has to outlast an outage and its client's return.
RETENTION_SECONDS = 120
STEP_SECONDS_MAX = 300
#: An input of this size is a blob of its own.
INPUT_BYTES = 1_100_000
#: Nodes relay a file of this size while they receive it, and it fits into the slack for their growth.
UPLOAD_MEGABYTES = 6
#: Each fault with its victims. n1 and a1 are never restarted, so that their growth shows.
FAULTS = [
    (faults.killed, ["n2", "n3"]),
    (faults.frozen, ["n1"]),
    (faults.stopped, ["n2"]),
    (faults.cut_off, ["n1", "n2", "n3"]),
    (faults.killed, ["a2"]),
    (faults.killed, ["n3"]),
    (faults.frozen, ["n1", "n2", "n3"]),
    (faults.cut_off, ["n2"]),
    (faults.stopped, ["n2", "n3"]),
    (faults.frozen, ["a2"]),
]
#: From the middle third of the run to the last, a median may rise by this factor plus the slack for its unit. Steady
#: growth from zero would be a factor of 1.67.
GROWTH_FACTOR_MAX = 1.2
GROWTH_SLACK = {"MiB": 8, "descriptors": 8, "threads": 8}
#: A shorter run is still warming up in its middle third.
GROWTH_MINUTES_MIN = 15
#: An upload that a fault has made a client repeat stays claimed for a day.
LEFTOVER_MIB_MAX = 16


def contents(seed, size=INPUT_BYTES):
    return random.Random(seed).randbytes(size)


def call(seed, shared):
    return hashlib.sha256(shared).digest() + contents(seed, 2000)


class Soak:
    def __init__(self, cluster, report, snapshot_entries):
        self.cluster = cluster
        self.report = report
        self.is_over = threading.Event()
        #: How often each step has succeeded.
        self.counts = collections.Counter()
        #: The series of measurements, by subject and unit.
        self.samples = collections.defaultdict(list)
        #: The names of the snapshots that n1 has had.
        self.snapshots = set()
        #: The digests, in hexadecimal, of the uploads that a fault has struck.
        self.struck_uploads = set()
        settings = "[testing]\nsegment_events = 1024\n"
        if snapshot_entries:
            settings += f"snapshot_entries = {snapshot_entries}\n"
        cluster.start(3, settings)
        cluster.forge(f"project set default --retention {RETENTION_SECONDS}s --yes")
        cluster.forge("cluster set --retire-after 10s")
        # Commands also start during outages, so with this variable, none has a reason to fail.
        os.environ["FORGE_WAIT_FOR_HUB"] = "1"
        self.hub = forge_hub.Client()
        self.pool = self.hub.options(**CALL_OPTIONS).executor(2)
        self.table = self.hub.put(contents("table"))

    def run(self, minutes):
        pauses = [
            (self.lasting_executor, 1),
            (self.passing_executor, 25),
            (self.deleted_map, 15),
            (self.deleted_command, 12),
            (self.deleted_command, 12),
            (self.expiring_command, 10),
            (self.fault_and_prune, 40),
            (self.sample, 5),
        ]
        threads = [threading.Thread(target=self.repeat, args=each, daemon=True) for each in pauses]
        for thread in threads:
            thread.start()
        time.sleep(minutes * 60)
        self.is_over.set()
        wait_until(lambda: not any(thread.is_alive() for thread in threads), "all steps to end", STEP_SECONDS_MAX)
        self.pool.shutdown(wait=False)
        self.report.note(f"completed {dict(self.counts)}, through {len(self.snapshots)} snapshots")
        with self.report.checking("snapshots"):
            assert len(self.snapshots) >= 2, f"n1 had only {self.snapshots}"
        self.check_growth(minutes)
        with self.report.checking("the quiet period"):
            self.check_emptied()
        with self.report.checking("the log"):
            self.check_log()

    def repeat(self, step, pause_seconds):
        for number in itertools.count():
            if self.is_over.wait(pause_seconds * random.uniform(0.5, 1.5)):
                return
            with self.report.checking(f"{step.__name__} {number}"):
                step(number)
                self.counts[step.__name__] += 1

    def lasting_executor(self, number):
        # The job keeps its values until it closes, so they are small.
        value = self.pool.submit(lambda table, at: table[at], self.table, number).result(STEP_SECONDS_MAX)
        assert value == contents("table")[number], f"wrong value {value}"

    def passing_executor(self, number):
        shared = contents(number % 3)
        with self.hub.options(**CALL_OPTIONS).executor(2) as pool:
            values = list(pool.map(call, range(6), [shared] * 6, timeout=STEP_SECONDS_MAX))
        assert values == [call(seed, shared) for seed in range(6)], "wrong values"

    def deleted_map(self, number):
        """Delete a job that has the same modules and arguments as the passing executors."""
        shared = contents(number % 3)
        try:
            job = self.hub.options(**CALL_OPTIONS).map_async(call, range(10), [shared] * 10)
        except forge_hub.UnavailableError as error:
            self.report.note(f"a new map was not accepted, which the rule allows: {error.detail}")
            return
        assert job.result(STEP_SECONDS_MAX) == [call(seed, shared) for seed in range(10)], f"{job.id} has wrong values"
        job.delete()

    def deleted_command(self, _):
        """Two clients have the same inputs and outputs, and each deletes its job at once."""
        name = f"deleted-{os.urandom(4).hex()}"
        self.run_command(name, suffix="same", seconds=0)
        self.cluster.forge(f"job delete {name} --yes", seconds=STEP_SECONDS_MAX)

    def expiring_command(self, number):
        """Leave a job with an output of its own to retention."""
        self.run_command("expiring", suffix=str(number), seconds=10)

    def run_command(self, name, suffix, seconds):
        given = contents(random.randrange(2))
        script = f"echo began; sleep {seconds}; echo {suffix} | cat input - > output; echo ended"
        line = f"run --name {name} --memory 64MiB --input input --output output --save saved -- sh -c '{script}'"
        with tempfile.TemporaryDirectory(dir=".") as folder:
            Path(folder, "input").write_bytes(given)
            printed = self.cluster.forge(line, cwd=folder, seconds=STEP_SECONDS_MAX)
            assert "ended" in printed, f"the output has a gap: {printed!r}"
            assert Path(folder, "saved/output").read_bytes() == given + f"{suffix}\n".encode(), "wrong output file"

    def fault_and_prune(self, number):
        fault, victims = FAULTS[number % len(FAULTS)]
        seconds = random.choice([5, 15, faults.OUTAGE_SECONDS])
        faults.transfer_leadership(self.cluster)
        self.report.note(f"{' '.join(victims)} {fault.__name__} for {seconds} s; {self.cluster.leader()} leads")
        upload = Upload(self.cluster, random.choice(self.cluster.nodes), UPLOAD_MEGABYTES)
        with ExitStack() as outage:
            for name in victims:
                outage.enter_context(fault(self.cluster, name))
            upload.release()
            self.is_over.wait(seconds)
        self.cluster.wait_until_healthy()
        upload.check_acknowledged()
        self.struck_uploads.add(upload.digest().removeprefix("blake3:"))
        upload.check_repaired()
        upload.delete()
        self.cluster.forge("audit prune --older-than 30s --export pruned --yes", seconds=STEP_SECONDS_MAX)

    def disk_mib(self, folder):
        """Return the space that a folder takes, without the partial files of uploads that a fault has struck.

        When a node dies, the client finishes its upload on another. The first node cannot know that the client will not
        come back to resume, so it keeps what it has received for a day.
        """
        total = 0
        for parent, _, names in os.walk(folder):
            for name in names:
                if name.endswith(".part") and name.removesuffix(".part").rpartition("-")[2] in self.struck_uploads:
                    continue
                with suppress(FileNotFoundError):
                    total += os.lstat(Path(parent, name)).st_blocks * 512
        return total / MIB

    def sample(self, _):
        pids = {"n1": self.cluster.processes["n1"].pid, "a1": self.cluster.processes["a1"].pid, "client": os.getpid()}
        for name, pid in pids.items():
            status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
            self.samples[f"{name} memory", "MiB"].append(int(status["RssAnon"].split()[0]) / 1024)
            self.samples[name, "threads"].append(int(status["Threads"]))
            self.samples[name, "descriptors"].append(len(os.listdir(f"/proc/{pid}/fd")))
        for name in (*self.cluster.nodes, "a1"):
            self.samples[f"{name} disk", "MiB"].append(self.disk_mib(name))
        self.snapshots.update(path.name for path in Path("n1/log/snapshots").glob("*.snapshot"))

    def check_growth(self, minutes):
        if minutes < GROWTH_MINUTES_MIN:
            self.report.note(f"SKIPPED: growth is judged only in a run of at least {GROWTH_MINUTES_MIN} minutes")
        for (subject, unit), series in self.samples.items():
            third = len(series) // 3
            middle = statistics.median(series[third : 2 * third])
            last = statistics.median(series[2 * third :])
            self.report.note(f"{subject}: {middle:.0f} {unit} in the middle third, {last:.0f} in the last")
            if minutes >= GROWTH_MINUTES_MIN:
                with self.report.checking(f"{subject} ({unit})"):
                    assert last <= middle * GROWTH_FACTOR_MAX + GROWTH_SLACK[unit], "it keeps growing"

    def check_emptied(self):
        """Check that retention takes every job, and that their files leave every disk."""
        cluster = self.cluster
        cluster.forge("project set default --retention 1s --yes")
        wait_until(lambda: not cluster.get("/v1/jobs")["data"], "all jobs to be deleted")
        leftover_mib = sum(blob["bytes"] for blob in cluster.get("/v1/blobs?limit=500")["data"]) / MIB
        self.report.note(f"{leftover_mib:.1f} MiB of uploads are left")
        assert leftover_mib <= LEFTOVER_MIB_MAX, "uploads outlive their jobs"
        folders = [f"{node}/blobs" for node in cluster.nodes]
        wait_until(lambda: max(map(self.disk_mib, folders)) < leftover_mib + 2, "the files to go")

    def check_log(self):
        pruned = sorted(map(str, Path("pruned").glob("*.forge")))
        self.cluster.forge("audit export rest.forge", seconds=STEP_SECONDS_MAX)
        self.cluster.forge(f"audit verify {' '.join(pruned)} rest.forge", seconds=STEP_SECONDS_MAX)
        assert pruned, "nothing was pruned"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("minutes", nargs="?", type=float, default=45)
    parser.add_argument("--snapshot-entries", type=int, default=1000, help="0 keeps the hub's own interval")
    arguments = parser.parse_args()

    def scenario(cluster, report):
        Soak(cluster, report, arguments.snapshot_entries).run(arguments.minutes)

    run("soak", scenario, IsolatedCluster)


if __name__ == "__main__":
    main()
