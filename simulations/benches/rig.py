"""One node and its agents as separate processes in a temporary directory, for the benchmarks in Python."""

import contextlib
import os
import subprocess
import tempfile

FORGE = os.environ["FORGE"] = os.path.abspath(os.environ.get("FORGE", "target/dist/forge"))


def forge(*arguments):
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run([FORGE, *arguments], capture_output=True, text=True)
    assert done.returncode == 0, (arguments, done.stderr[-1000:])
    return done.stdout.strip()


@contextlib.contextmanager
def running(*arguments):
    process = subprocess.Popen(
        [FORGE, *arguments, "-o", "json"], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    )
    try:
        assert process.stdout.readline(), f"forge {arguments[0]} did not start"
        yield process.pid
    finally:
        process.terminate()
        process.wait()


@contextlib.contextmanager
def agent(name, *invitation, cpus=2, options=()):
    """Yields the process ID of an agent with a provider of its own. `options` go to `forge agent run`."""
    provider = forge("provider", "create", name, "-o", "id")
    forge("agent", "enrol", forge("invite", "--provider", provider, *invitation, "-o", "id"), "--data", name)
    forge("project", "set", "demo", "--allow-provider", provider)
    with running("agent", "run", "--data", name, "--cpus", str(cpus), "--allow-project", "demo", *options) as pid:
        yield pid


@contextlib.contextmanager
def node():
    """Changes to a new directory, and yields the process ID of a node without agents."""
    with tempfile.TemporaryDirectory(prefix="forge-bench-") as directory, contextlib.chdir(directory):
        os.environ["FORGE_CONFIG_DIR"] = os.path.abspath("config")
        with running("dev", "--agents", "0", "--listen", "127.0.0.1:0", "--data", "hub") as pid:
            yield pid


@contextlib.contextmanager
def cluster(has_anchor=True):
    """Changes to a new directory, and yields the process IDs of the node and of an anchor, or of two other agents."""
    agents = [agent("agent", "--anchor")] if has_anchor else [agent("first"), agent("second")]
    with contextlib.ExitStack() as stack:
        yield tuple(map(stack.enter_context, [node(), *agents]))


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
