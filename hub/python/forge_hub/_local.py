"""A hub with agents on this machine, which lives as long as the Python process."""

from __future__ import annotations

import contextlib
import json
import os
import select
import subprocess
import sys
import tempfile
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ._client import Client
from .display import _display
from .errors import ForgeError, hints
from .project._host import Host
from .transport import _program
from .transport._context import Context
from .transport._transport import Transport

START_SECONDS = 120
LOG_LINES_MAX = 15
TASK_MEMORY_BYTES_MIN = 256 << 20

# Arguments: the signal that stops the hub, the folder to remove, and the hub's command line. It stops the hub when
# stdin ends, which also happens if Python is killed. Only the hub keeps stdout open, so that its end shows a crash.
_SUPERVISOR = """
signal=$1 folder=$2
shift 2
"$@" </dev/null &
exec >/dev/null
read -r _
kill -s "$signal" $!
wait
chmod -R u+rwX "$folder"
rm -rf "$folder"
"""

_processes: weakref.WeakSet[_Process] = weakref.WeakSet()


class _Process:
    """A `forge dev` process, in a session of its own so that Ctrl-C does not reach it."""

    def __init__(self, options: list[str], data: str | os.PathLike[str] | None) -> None:
        program = _program.find()
        folder = Path(tempfile.mkdtemp(prefix="forge-local-"))
        # Under root, tasks run as another user, who has to reach their folders.
        folder.chmod(0o711)
        self._log = folder / "log"
        directory = folder / "data" if data is None else Path(data).expanduser().absolute()
        command = [program, "dev", "-o", "json", "--listen=127.0.0.1:0", f"--data={directory}", *options]
        self.environment = environment = _program.environment(str(folder / "config"))
        # `python` in a command is this interpreter, even if its environment is not activated.
        environment["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
        with open(self._log, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as log:
            self._supervisor = subprocess.Popen(
                ["/bin/sh", "-c", _SUPERVISOR, "forge-local", "KILL" if data is None else "TERM", folder, *command],
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                bufsize=0,
                start_new_session=True,
            )
        assert self._supervisor.stdin and self._supervisor.stdout
        self._stdin = self._supervisor.stdin
        self._stdout = self._supervisor.stdout
        _processes.add(self)

    def ready(self) -> dict[str, Any]:
        """Wait until the hub accepts jobs, and return its addresses and key."""
        if not self._readable(START_SECONDS):
            raise self._failure(f"did not start within {START_SECONDS} s")
        if not (line := self._stdout.readline()):
            raise self._failure("could not start")
        return dict(json.loads(line))

    def check(self) -> None:
        """Raise if the hub has stopped."""
        if not self._stdout.closed and self._readable(0) and not self._stdout.read(4096):
            raise self._failure("has stopped")

    def stop(self) -> None:
        """Stop the hub, and wait until its temporary files are gone."""
        if not self._stdin.closed:
            with contextlib.suppress(BrokenPipeError):
                self._stdin.write(b"\n")
            self._stdin.close()
            self._supervisor.wait()
            self._stdout.close()

    def disown(self) -> None:
        """Leave the hub to the parent process, after a fork."""
        self._stdin.close()

    def _readable(self, seconds: float) -> bool:
        poll = select.poll()
        poll.register(self._stdout, select.POLLIN)
        return bool(poll.poll(seconds * 1000))

    def _failure(self, what: str) -> ForgeError:
        lines = self._log.read_text(errors="replace").splitlines()[-LOG_LINES_MAX:]
        with contextlib.suppress(IndexError, KeyError, TypeError, ValueError):
            problem = json.loads(lines[-1])
            return ForgeError(f"the local hub {what}: {problem['detail']}", "local_hub", hints(problem))
        log = "\n".join(["; its log ends with:", *lines]) if lines else ""
        return ForgeError(f"the local hub {what}{log}", "local_hub")


def _disown_all() -> None:
    for process in _processes:
        process.disown()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disown_all)


class LocalClient(Client):
    """A `Client` that owns a hub on this machine. `local` returns one.

    Attributes
    ----------
    dashboard : str
        A link that signs in to the dashboard, once.
    key : str
        The API key, with which other processes can connect to `url`.
    """

    _pins_packages = False

    def __init__(self, options: list[str], data: str | os.PathLike[str] | None, isolate: bool) -> None:
        self._process = _Process([*options, "--sandbox=auto" if isolate else "--sandbox=off"], data)
        self._host = None if isolate else Host(self._process.environment)
        try:
            ready = self._process.ready()
            self.dashboard: str = ready["dashboard"]
            self.key: str = ready["key"]
            transport = Transport(Context(tuple(ready["urls"]), self.key, ready["ca"]), self._process.check)
            transport.dashboard_origin = self.dashboard.partition("/login")[0]
            # Jobs and executors keep the transport, and thereby the hub, alive.
            weakref.finalize(transport, self._process.stop)
            self._open(transport)
            self.request("PATCH", f"/v1/projects/{ready['project']}", {"unlimited": True})
            agents = self.request("GET", "/v1/agents", limit=500)["data"]
            self._capacity = next(agent["capacity"] for agent in agents if agent["anchor"])
        except BaseException:
            self._process.stop()
            raise

    def close(self) -> None:
        """Stop the hub. Its jobs and results are lost, unless it was given a `data` folder."""
        try:
            super().close()
        finally:
            self._process.stop()

    def _task_options(self, options: Mapping[str, Any]) -> dict[str, Any]:
        # Choose a default for memory: the hub's 1 GiB would leave CPUs idle on a small machine, and memory on a large
        # one.
        if options.get("memory") is not None or options.get("max_memory") is not None:
            return dict(options)
        total_cpus = self._capacity["cpus"]
        memory = self._capacity["memory_bytes"]
        cpus = options.get("cpus") or 1
        if isinstance(cpus, str):  # A column of the table
            cpus = 1
        share = memory * min(cpus, total_cpus) // total_cpus
        return {**options, "memory": max(share, TASK_MEMORY_BYTES_MIN)}

    def _repr_html_(self) -> str:
        facts = {
            "Dashboard": _display.link(self.url, self.dashboard),
            "CPUs": self._capacity["cpus"],
            "Memory": f"{self._capacity['memory_bytes'] / 2**30:.1f} GiB",
        }
        return _display.card("Forge Hub on this machine", facts)


def local(
    agents: int = 1,
    nodes: int = 1,
    cpus: int | None = None,
    data: str | os.PathLike[str] | None = None,
    secrets: Sequence[str] = (),
    isolate: bool = False,
    task_agents: int = 1,
) -> LocalClient:
    """Start a hub on this machine, and return a client for it.

    The hub stops when the client is closed or this process ends. Functions run as in a process pool, with your
    packages, files, working directory, environment and network. Each task may use its CPUs' share of the memory.

    Parameters
    ----------
    agents : int
        Number of agents. All of them share and verify built-in jobs.
    nodes : int
        Number of hub nodes: 1, 3 or 5.
    cpus : int, optional
        CPUs that each agent offers. By default, the `task_agents` divide all, and the others offer one each.
    data : path, optional
        A folder that keeps jobs and results for the next session. By default, they are deleted.
    secrets : sequence of str
        Environment variables of this process, or ``NAME=@FILE``, to provide to the jobs that ask for them.
    isolate : bool
        Run functions and programs in a sandbox, as a cluster would, to check that they name all their `inputs` and
        `outputs`.
    task_agents : int
        Number of agents that run functions and programs. To try the option `verify`, use three, and `isolate`.

    Examples
    --------
    >>> with forge_hub.local() as hub:
    ...     hub.map(abs, [-1, -2])
    [1, 2]
    """
    if task_agents > 1:
        agents = max(agents, task_agents)
    options = [f"--agents={agents}", f"--task-agents={task_agents}", f"--nodes={nodes}", f"--python={sys.executable}"]
    options += [f"--secret={secret}" for secret in secrets]
    return LocalClient(options + ([] if cpus is None else [f"--cpus={cpus}"]), data, isolate)
