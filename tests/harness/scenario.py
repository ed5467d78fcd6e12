"""Runs a long scenario on a cluster, and reports every check that fails."""

import contextlib
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback

#: The options of every Python call.
CALL_OPTIONS = {"packages": False, "memory": "200M"}


class Report:
    """Prints what happens in a run, and counts its failures."""

    def __init__(self, name):
        self.name = name
        self.failure_count = 0
        self._began = time.monotonic()

    def note(self, text):
        sys.stdout.write(f"[{self.name} {time.monotonic() - self._began:4.0f} s] {text}\n")
        sys.stdout.flush()

    @contextlib.contextmanager
    def checking(self, what):
        """Record an exception as a failure, and go on."""
        try:
            yield
        except Exception as error:
            self.failure_count += 1
            detail = error if isinstance(error, AssertionError) else traceback.format_exc(limit=-3)
            self.note(f"FAIL {what}: {detail}")


def add_agents(cluster):
    """Add the agents a1 and a2, each in a region of its own. Their tasks can write to the volume `shared`."""
    shared = cluster.folder / "shared"
    shared.mkdir()
    shared.chmod(0o777)
    for name in ("a1", "a2"):
        cluster.add_agent(name, f"--region {name} --memory 8GiB --volume shared={shared}:rw", cpus=8)


def run(name, scenario, cluster_type):
    """Call `scenario(cluster, report)` in a new folder, which is kept if anything fails, and exit."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("FAIL stopped"))
    folder = tempfile.mkdtemp(prefix=f"forge-{name.replace(':', '-')}-")
    report = Report(name)
    with cluster_type(folder) as cluster, report.checking("the run"):
        cluster.make_current()
        scenario(cluster, report)
    if report.failure_count:
        report.note(f"FAIL {report.failure_count} checks; the logs are in {folder}")
    else:
        report.note("ok")
        shutil.rmtree(folder, ignore_errors=True)
    # A normal exit would wait for any executor whose hub is now gone.
    os._exit(1 if report.failure_count else 0)
