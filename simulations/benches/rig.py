"""The cluster that the benchmarks in Python measure, and the CPU time, memory and writes of its processes."""

import contextlib
import os
import subprocess
import sys
import time
from pathlib import Path

os.environ.setdefault("FORGE", "target/dist/forge")
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/harness"))
from cluster import FORGE, Cluster


def forge(*arguments):
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run([FORGE, *arguments], capture_output=True, text=True)
    assert done.returncode == 0, (arguments, done.stderr[-1000:])
    return done.stdout.strip()


@contextlib.contextmanager
def node():
    """Yields a cluster of one node and no agents, as the current context and folder."""
    with Cluster() as started:
        started.make_current()
        started.start_dev("--agents 0")
        yield started


def add_agent(started, name, invitation="", cpus=2, options=""):
    """Adds an agent with a provider of its own, and returns its process ID."""
    started.forge(f"provider create {name}")
    started.forge(f"project set demo --allow-provider {name}")
    started.add_agent(name, options, cpus, f"--provider {name} {invitation}")
    return started.processes[name].pid


@contextlib.contextmanager
def cluster(has_anchor=True):
    """Like `node`, but yields the process IDs of the node and of an anchor, or of two other agents."""
    with node() as started:
        if has_anchor:
            add_agent(started, "agent", "--anchor")
        else:
            add_agent(started, "first")
            add_agent(started, "second")
        yield [process.pid for process in started.processes.values()]


def children(pid):
    found = []
    with contextlib.suppress(OSError):
        for task in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError), open(f"/proc/{pid}/task/{task}/children") as file:
                found += file.read().split()
    return found


def cpu_seconds(pid):
    """Returns the CPU time of a process and of its descendants, running or not."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            ticks = sum(map(int, file.read().rsplit(")", 1)[1].split()[11:15]))
    except OSError:
        return 0.0
    return ticks / os.sysconf("SC_CLK_TCK") + sum(map(cpu_seconds, children(pid)))


def own_cpu_ns(pid):
    """Returns the CPU time of a process itself, including the threads that have ended, in nanoseconds."""
    # Python lacks clock_getcpuclockid(3), which returns this ID on Linux.
    return time.clock_gettime_ns(~pid << 3 | 2)


def written_bytes(pid):
    """Returns the bytes that a process and its descendants have written to files on a disk, synced or not."""
    try:
        with open(f"/proc/{pid}/io") as file:
            counts = dict(line.split(":") for line in file)
    except OSError:
        return 0
    return int(counts["write_bytes"]) + sum(map(written_bytes, children(pid)))


def resident_bytes(pid):
    """Returns the resident memory of a process and of its descendants, apart from ffmpeg and ffprobe."""
    try:
        with open(f"/proc/{pid}/status") as file:
            status = dict(line.split(":", 1) for line in file)
    except OSError:
        return 0
    own = 0 if status["Name"].strip() in ("ffmpeg", "ffprobe") else int(status.get("VmRSS", "0").split()[0]) << 10
    return own + sum(map(resident_bytes, children(pid)))


def peak_bytes(pid):
    """Returns the most memory that a process itself has had resident."""
    with open(f"/proc/{pid}/status") as file:
        return next(int(line.split()[1]) << 10 for line in file if line.startswith("VmHWM:"))
