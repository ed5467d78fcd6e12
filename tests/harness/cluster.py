"""A cluster of real processes in the current folder, and the report of a run."""

import contextlib
import json
import os
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import time
import traceback
import urllib.request
from pathlib import Path

FORGE = os.environ["FORGE"]
#: The options of every Python call.
CALL_OPTIONS = {"packages": False, "memory": "200M"}


def wait_for(what, condition, seconds=90):
    """Return the first true value of `condition()`. A request that fails counts as false."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            last = condition()
            if last:
                return last
        except OSError as error:
            last = error
        assert time.monotonic() < deadline, f"waited {seconds} s for {what}; last got {last!r}"
        time.sleep(0.3)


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


def run(name, scenario, cluster_type):
    """Call `scenario(cluster, report)` in a new folder, which is kept if anything fails, and exit."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("FAIL stopped"))
    folder = tempfile.mkdtemp(prefix=f"forge-{name.replace(':', '-')}-")
    # Under root, tasks run as another user, who has to reach their folders.
    os.chmod(folder, 0o711)
    os.chdir(folder)
    report = Report(name)
    with contextlib.closing(cluster_type()) as cluster, report.checking("the run"):
        scenario(cluster, report)
    if report.failure_count:
        report.note(f"FAIL {report.failure_count} checks; the logs are in {folder}")
    else:
        report.note("ok")
        shutil.rmtree(folder, ignore_errors=True)
    # A normal exit would wait for any executor whose hub is now gone.
    os._exit(1 if report.failure_count else 0)


class Cluster:
    """Nodes n1, n2, … on loopback addresses, their agents and their clients. Each has `NAME.out` and `NAME.log`."""

    def __init__(self, port):
        self.port = port
        self.nodes = []
        self.processes = {}
        self._launches = {}
        for name in list(os.environ):
            if name.startswith(("FORGE_", "AWS_")) or name.lower().endswith("_proxy"):
                del os.environ[name]
        os.environ.update(
            FORGE_CONFIG_DIR=os.path.abspath("config"),
            XDG_CACHE_HOME=os.path.abspath("cache"),
            AWS_ACCESS_KEY_ID="test",
            AWS_SECRET_ACCESS_KEY="test",
        )
        Path("shared").mkdir()
        Path("shared").chmod(0o777)

    def close(self):
        for process in self.processes.values():
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def binary(self, name):
        """Return the path that a node or an agent is started from."""
        return FORGE

    def environment(self, role):
        """Return the variables for a process whose role is `node`, `agent` or `client`."""
        return os.environ

    def start(self, node_count, settings=""):
        """Start the nodes and two agents. `settings` go into node.toml."""
        self.add_node("n1", settings)
        os.environ["FORGE_KEY"] = Path("n1/admin.key").read_text().strip()
        os.environ["FORGE_CA"] = os.path.abspath("n1/ca.pem")
        self._tls = ssl.create_default_context(cafile="n1/ca.pem")
        for number in range(2, node_count + 1):
            self.add_node(f"n{number}", settings)
        self.wait_until_healthy()
        self.forge("project credits default 1000000")
        self.forge("provider create owner")
        self.forge("project set default --allow-provider owner")
        for name in ("a1", "a2"):
            self.add_agent(name)

    def add_node(self, name, settings=""):
        """Start a node, which joins the others if there are any."""
        line = f"hub init --data {name} --listen {self.address(name)}:{self.port}"
        if self.nodes:
            token = json.loads(self.forge("invite --node -o json"))["token"]
            line += f" --join {token}"
        self.forge(line, binary=self.binary(name))
        with open(f"{name}/node.toml", "a") as file:
            file.write(f"\n{settings}")
        self.start_node(name)

    def start_node(self, name):
        """Start a node from its data directory, and direct clients to it too."""
        self.spawn(name, "node", [self.binary(name), "hub", "start", "--no-create", "--data", name, "-o", "json"])
        wait_for(f"{name} to start", Path(f"{name}.out").read_text)
        self.nodes.append(name)
        os.environ["FORGE_URL"] = ",".join(map(self.url, self.nodes))

    def add_agent(self, name):
        token = self.forge("invite --provider owner --anchor -o id")
        options = f"--data {name} --token {token} --cpus 8 --memory 8GiB --allow-project default --sandbox auto"
        paths = [f"--python={sys.executable}", f"--volume=shared={os.path.abspath('shared')}:rw"]
        self.spawn(name, "agent", [self.binary(name), "agent", "run", "--region", name, *options.split(), *paths])
        wait_for(f"{name} to start", Path(f"{name}.out").read_text)

    def spawn(self, name, role, command):
        self._launches[name] = (role, command)
        variables = self.environment(role)
        with open(f"{name}.out", "w") as out, open(f"{name}.log", "a") as log:
            self.processes[name] = subprocess.Popen(
                command, env=variables, stdin=subprocess.DEVNULL, stdout=out, stderr=log, start_new_session=True
            )

    def respawn(self, name):
        """Wait for a process to end, and start it again."""
        self.processes[name].wait(90)
        self.spawn(name, *self._launches[name])

    def address(self, node):
        return f"127.0.1.{node[1:]}"

    def url(self, node):
        return f"https://{self.address(node)}:{self.port}"

    def forge(self, line, cwd=None, seconds=60, code=0, binary=FORGE):
        """Run a command that has to exit with `code`, and return its stdout."""
        command = [binary, *shlex.split(line)]
        done = subprocess.run(command, cwd=cwd, input="", capture_output=True, text=True, timeout=seconds)
        assert done.returncode == code, f"`forge {line}` exited with {done.returncode}: {done.stderr[-600:]}"
        return done.stdout.strip()

    def get(self, path, node="n1"):
        """Send one request, without retries."""
        headers = {"Authorization": f"Bearer {os.environ['FORGE_KEY']}"}
        request = urllib.request.Request(self.url(node) + path, headers=headers)
        with urllib.request.urlopen(request, timeout=10, context=self._tls) as response:
            return json.load(response)

    def members(self):
        """Return the status of each node, by name."""
        members = self.get("/v1/cluster")["members"]
        return {node: member for node in self.nodes for member in members if self.address(node) in member["addr"]}

    def leader(self):
        def leaders():
            return [node for node, member in self.members().items() if member["role"] == "leader"]

        return wait_for("a leader", leaders)[0]

    def wait_until_healthy(self):
        def is_healthy():
            voters = [member["state"] for member in self.members().values() if member["voter"]]
            return voters == ["healthy"] * len(self.nodes)

        wait_for("all nodes to be healthy", is_healthy)
