"""A cluster of real processes, for every test and benchmark that is written in Python.

    with Cluster() as cluster:
        cluster.start(3)
        cluster.add_agent()
        cluster.kill(cluster.leader())
        assert cluster.forge("run -- echo hello") == "hello"

$FORGE is the binary to test (default: target/debug/forge). This module needs only the standard library.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

ROOT = (Path(__file__).parent / "../..").resolve()
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).absolute()
_program = os.environ.get("FORGE", TARGET / "debug/forge")
FORGE = os.path.abspath(shutil.which(_program) or _program)
WAIT_SECONDS_MAX = 120


def wait_until(condition, what="a condition", seconds=WAIT_SECONDS_MAX):
    """Return the first true value of `condition()`. An `OSError`, such as a failed request, counts as false."""
    deadline = time.monotonic() + seconds
    pause = 0.01
    while True:
        try:
            last = condition()
            if last:
                return last
        except OSError as error:
            last = error
        assert time.monotonic() < deadline, f"waited {seconds} s for {what}; last got {last!r}"
        time.sleep(pause)
        pause = min(pause * 1.2, 0.3)


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def _replace_environment(variables):
    os.environ.clear()
    os.environ.update(variables)


class Cluster(contextlib.ExitStack):
    """Nodes n1, n2, …, their agents and their clients. Closing it kills them all.

    Each process has `NAME.out`, `NAME.log` and its data directory `NAME` in `folder`, which is temporary by default.
    A subclass changes where and how they run by overriding `address`, `binary`, `launcher` or `port`.
    """

    #: The REST port of every node, or 0 for any free ports.
    port = 0

    def __init__(self, folder=None):
        super().__init__()
        if folder is None:
            folder = tempfile.mkdtemp(prefix="forge-")
            self.callback(shutil.rmtree, folder, ignore_errors=True)
        self.folder = Path(folder).absolute()
        # Under root, tasks run as another user, who has to reach their folders.
        self.folder.chmod(0o711)
        self.callback(self.kill_all)
        self.processes = {}
        #: The URL of each node, by name.
        self.urls = {}
        #: The environment of every process. It leads to this cluster, and never to the developer's own.
        self.variables = self._own_variables()
        self.project = "default"
        self._commands = {}
        self._invitation = "--agent"

    def _own_variables(self):
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("FORGE_", "AWS_"))}
        programs = [Path(FORGE).parent, Path(sys.executable).parent, *os.get_exec_path(), TARGET / "tools"]
        modules = [ROOT / "hub/python", *filter(None, inherited.get("PYTHONPATH", "").split(":"))]
        return inherited | {
            "FORGE": FORGE,
            "FORGE_CONFIG_DIR": str(self.folder / "config"),
            "FORGE_SANDBOX": "auto",
            "PATH": ":".join(map(str, programs)),
            "PYTHONPATH": ":".join(map(str, modules)),
            "XDG_CACHE_HOME": str(self.folder / "cache"),
            "XDG_DATA_HOME": str(self.folder / "data"),
        }

    def make_current(self):
        """Give this process the cluster's folder and variables, and no proxy, until the cluster is closed."""
        self.callback(os.chdir, os.getcwd())
        self.callback(_replace_environment, dict(os.environ))
        os.chdir(self.folder)
        _replace_environment({name: value for name, value in self.variables.items() if "_proxy" not in name.lower()})
        self.variables = os.environ

    # Where and how processes run

    def address(self, node):
        return "127.0.0.1"

    def binary(self, name):
        """Return the path that a node or an agent is started from."""
        return FORGE

    def launcher(self, name):
        """Return the words that precede the command of a process. `name` is None for a short command of a client."""
        return []

    # Starting, with one method for each of the product's commands that create a cluster

    def start(self, node_count=1, settings=""):
        """Start nodes from `forge hub init`, with credits and the provider `owner`. `settings` go into node.toml."""
        for number in range(1, node_count + 1):
            self.add_node(f"n{number}", settings)
        self.wait_until_healthy()
        self.forge("project credits default 1000000")
        self.forge("provider create owner")
        self.forge("project set default --allow-provider owner")
        self._invitation = "--provider owner --anchor"

    def start_team(self):
        """Start a team's hub, which bills nothing and becomes the current context. Return its ready line."""
        ready = self.serve("n1", f"hub start --data n1 --listen {self.address('n1')}:{self.port}")
        self.urls["n1"] = ready["url"]
        return ready

    def start_dev(self, options=""):
        """Start `forge dev`, which becomes the current context. Return its ready line."""
        ready = self.serve("dev", f"dev --data . --listen {self.address('n1')}:{self.port} {options}")
        self.urls = {f"n{number}": url for number, url in enumerate(ready["urls"], start=1)}
        self.project = ready["project"]
        return ready

    def add_node(self, name, settings="", options=""):
        """Create and start a node, which joins the others if there are any. `options` go to `forge hub init`."""
        if self.urls:
            options += f" --join {self.forge('invite --node -o id')}"
        line = f"hub init --data {name} --listen {self.address(name)}:{self.port} {options}"
        self.spawn(name, [self.binary(name), *shlex.split(line)])
        assert self.processes[name].wait(WAIT_SECONDS_MAX) == 0, self.log(name)
        with open(self.folder / name / "node.toml", "a") as file:
            file.write(f"\n{settings}")
        self.start_node(name)

    def start_node(self, name, options=""):
        """Start a node from its data directory, and direct clients to it too."""
        self.urls[name] = self.serve(name, f"hub start --no-create --data {name} {options}")["url"]
        self.variables.update(FORGE_URL=",".join(self.urls.values()), FORGE_KEY=self.admin_key, FORGE_CA=self.ca)

    def agent_token(self, invitation=None):
        """Return a token with which an agent can enrol. `invitation` goes to `forge invite`."""
        # For a team, `forge invite` prints a whole command line.
        return re.search(r"fa_\S+", self.forge(f"invite {invitation or self._invitation} -o id"))[0]

    def add_agent(self, name="a1", options="", cpus=2, invitation=None, variables=None):
        """Enrol and start an agent that runs the project's programs, and its functions with this interpreter.

        `options` go to `forge agent run`, and `invitation` to `forge invite`.
        """
        token = self.agent_token(invitation)
        consent = f"--allow-project {self.project} --python {shlex.quote(sys.executable)}"
        self.serve(name, f"agent run --data {name} --token {token} --cpus {cpus} {consent} {options}", variables)

    # Processes

    def spawn(self, name, command, variables=None):
        """Start any program in the background, with additional `variables`."""
        self._commands[name] = (command, variables)
        with open(self.folder / f"{name}.out", "w") as stdout, open(self.folder / f"{name}.log", "a") as stderr:
            self.processes[name] = subprocess.Popen(
                [*self.launcher(name), *command],
                cwd=self.folder,
                env=self.variables | (variables or {}),
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
            )

    def serve(self, name, line, variables=None):
        """Start `forge LINE` in the background, and return its ready line."""
        self.spawn(name, [self.binary(name), *shlex.split(line), "-o", "json"], variables)
        return self._wait_until_ready(name)

    def _wait_until_ready(self, name):
        stdout = self.folder / f"{name}.out"
        wait_until(lambda: "\n" in stdout.read_text() or self.processes[name].poll() is not None, f"{name} to start")
        assert self.processes[name].poll() is None, f"{name} has exited: {self.log(name)[-2000:]}"
        return json.loads(stdout.read_text().splitlines()[0])

    def respawn(self, name):
        """Wait for a process to end, and start it again."""
        self.processes[name].wait(WAIT_SECONDS_MAX)
        self.spawn(name, *self._commands[name])

    def resume(self, name):
        """Respawn a node or an agent, and wait until it is ready."""
        self.respawn(name)
        self._wait_until_ready(name)

    def restart_with(self, name, options):
        """Like `resume`, with more options, given as a list."""
        command, variables = self._commands[name]
        self._commands[name] = ([*command, *options], variables)
        self.resume(name)

    def stop(self, name):
        """Shut a process down cleanly."""
        self.processes[name].terminate()
        code = self.processes[name].wait(WAIT_SECONDS_MAX)
        assert code == 0, f"{name} exited with {code}: {self.log(name)[-2000:]}"

    def kill(self, name):
        """Crash a process, but not its children."""
        self.processes[name].kill()
        self.processes[name].wait()

    def kill_all(self):
        for process in self.processes.values():
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def log(self, name):
        """Return what a process has written to stderr, in all of its runs."""
        return (self.folder / f"{name}.log").read_text()

    # Clients, which run in the current folder

    def run(self, command, variables=None, **options):
        """Run any program to its end, with additional `variables`. `options` go to `subprocess.run`."""
        environment = self.variables | (variables or {})
        command = [*self.launcher(None), *command]
        return subprocess.run(command, env=environment, input="", capture_output=True, text=True, **options)

    def forge(self, line, code=0, binary=FORGE, seconds=WAIT_SECONDS_MAX, **options):
        """Run `forge LINE`, which has to exit with `code`, and return its stripped stdout."""
        done = self.run([binary, *shlex.split(line)], timeout=seconds, **options)
        assert done.returncode == code, f"`forge {line}` exited with {done.returncode}: {done.stderr[-2000:]}"
        return done.stdout.strip()

    def json(self, line, **options):
        """Like `forge`, but return the command's JSON."""
        return json.loads(self.forge(f"-o json {line}", **options) or "null")

    def sh(self, script, code=0):
        """Run a Bash script. Return its stdout, or its stderr if it is expected to fail with `code`."""
        done = self.run(["bash", "-ec", script])
        assert done.returncode == code, (done.stdout + done.stderr)[-4000:]
        return done.stderr if code else done.stdout

    def get(self, path, node="n1"):
        """Send one request to a node, without retries."""
        request = urllib.request.Request(self.urls[node] + path, headers={"Authorization": f"Bearer {self.admin_key}"})
        with urllib.request.urlopen(request, timeout=10, context=ssl.create_default_context(cafile=self.ca)) as reply:
            return json.load(reply)

    # The cluster's state

    @property
    def nodes(self):
        return list(self.urls)

    @property
    def admin_key(self):
        return (self.folder / "n1/admin.key").read_text().strip()

    @property
    def ca(self):
        return str(self.folder / "n1/ca.pem")

    def members(self):
        """Return the status of each node by its ID, which is also its name. It is empty if no node responds."""
        status = json.loads(self.run([FORGE, "cluster", "status", "-o", "json"]).stdout or "{}")
        return {member["id"]: member for member in status.get("members", [])}

    def leader(self):
        def leaders():
            return [node for node, member in self.members().items() if member["role"] == "leader"]

        return wait_until(leaders, "a leader")[0]

    def wait_until_healthy(self, seconds=WAIT_SECONDS_MAX):
        def is_healthy():
            voters = [member["state"] for member in self.members().values() if member["voter"]]
            return voters == ["healthy"] * len(self.nodes)

        wait_until(is_healthy, "all nodes to be healthy", seconds)
