"""Clients of the old release that are at work throughout an upgrade. Tasks count their starts in `shared`."""

import contextlib
import itertools
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import wait_until
from installation import OLD, OLD_PYTHONPATH

TASK_OPTIONS = "--memory 64MiB --volume shared:rw"
LONG_TASK = """echo started >> shared/long-task.starts
echo began
until [ -e shared/done ]; do sleep 0.2; done
echo result > long.txt
echo ended
"""


def line_count(path):
    return Path(path).read_text().count("\n")


def check_nothing_ran_twice():
    repeated = [path.stem for path in Path("shared").glob("*.starts") if line_count(path) != 1]
    assert not repeated, f"{repeated} started more than once"


def check_exit(cluster, client):
    code = cluster.processes[client].wait(90)
    assert code == 0, f"it exited with {code}: {cluster.log(client)[-600:]}"


def balance(cluster, project):
    """Return a project's balance in credits."""
    projects = cluster.get("/v1/projects", cluster.nodes[0])["data"]
    return next(float(found["available"]) for found in projects if found["name"] == project)


def keep_writing(cluster, stop):
    """Issue one credit after another, and return the time of each acknowledgement."""
    times = []
    while not stop.wait(0.1):
        cluster.forge("project credits counter 1", seconds=120)
        times.append(time.monotonic())
    return times


def wait_for_calls():
    wanted = line_count("executor.out") + 3
    wait_until(lambda: line_count("executor.out") >= wanted, "the executor to finish more calls")


@contextlib.contextmanager
def traffic(cluster, report):
    """Run a long command, an executor and a stream of writes around the block, and check that none of them suffers."""
    cluster.forge("project create counter")
    options = f"{TASK_OPTIONS} --output long.txt --save long".split()
    cluster.spawn("command", [OLD, "run", *options, "--", "sh", "-c", LONG_TASK])
    cluster.spawn("executor", [sys.executable, Path(__file__).with_name("executor.py")], {"PYTHONPATH": OLD_PYTHONPATH})
    for task in ("long-task", "long-call"):
        wait_until(Path(f"shared/{task}.starts").exists, f"{task} to start")
    stop = threading.Event()
    with ThreadPoolExecutor() as threads:
        writes = threads.submit(keep_writing, cluster, stop)
        try:
            wait_for_calls()
            yield
            wait_for_calls()
        finally:
            stop.set()
    Path("shared/done").touch()

    with report.checking("the writes"):
        times = writes.result()
        applied_count = balance(cluster, "counter")
        assert applied_count == len(times), f"{len(times)} were acknowledged, and {applied_count} applied"
        pause = max(later - earlier for earlier, later in itertools.pairwise(times))
        report.note(f"the longest pause between {len(times)} writes was {pause:.1f} s")
    for client in ("command", "executor"):
        with report.checking(f"the {client}"):
            check_exit(cluster, client)
    with report.checking("the long task's output"):
        printed = Path("command.out").read_text()
        assert printed == "began\nended\n", f"it printed {printed!r}"
        assert Path("long/long.txt").read_text() == "result\n", "the saved file is wrong"
    with report.checking("the tasks"):
        check_nothing_ran_twice()
