"""The common commands and Python calls. Their cost is the CPU time of the client and the node together."""

import resource
import subprocess
import sys
import tempfile
from functools import partial

import rig

from .node import Node

COMMANDS = [
    "run -- true",
    "submit monte_carlo model=pi samples=1e4",
    "jobs",
    "jobs --state running",
    "job show last",
    "job show {large[job]}",
    "job show {large[waiting]}",
    "job shards {large[simulation]}",
    "job result {large[simulation]}",
    "job wait {large[job]}",
    "logs {recent[job]}",
    "logs {large[job]} --task 0",
    "explain {waiting}",
    "explain {large[job]}",
    "agent list --limit 100",
    "agent show {agent}",
    "cluster status",
]
#: The commands that list or add up everything.
WHOLE_COMMANDS = ["usage", "jobs --summary", "jobs --all", "job result {large[job]} -o csv", "logs {large[job]}"]

CALLS = [
    "hub.submit(abs, -1).result()",
    "hub.map(abs, range(100))",
    "hub.run(['true']).result()",
    "hub.jobs()",
    "hub.job('{large[job]}').status()",
    "hub.job('{large[job]}').log(0)",
]
WHOLE_CALLS = ["hub.jobs(limit=None)", "hub.job('{large[job]}').tasks()"]

WHOLE = [*(f"forge {line}" for line in WHOLE_COMMANDS), *WHOLE_CALLS]


#: A user's session. It runs each line that it reads, and then prints an empty one.
SESSION = """
import sys, forge_hub
hub = forge_hub.Client()
for line in sys.stdin:
    eval(line)
    print(flush=True)
"""


def _ended_children_ns() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (usage.ru_utime + usage.ru_stime) * 1e9


def commands(node: Node) -> None:
    for line in [*COMMANDS, *WHOLE_COMMANDS]:
        with node.timing(f"forge {line}", _ended_children_ns):
            node.cluster.forge(line.format_map(node.names), cwd=node.cluster.folder)


def python(node: Node) -> None:
    with (
        tempfile.TemporaryDirectory() as project,
        subprocess.Popen(
            [sys.executable, "-c", SESSION],
            cwd=project,
            env=node.cluster.variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as session,
    ):

        def run(call: str) -> None:
            assert session.stdin and session.stdout
            print(call.format_map(node.names), file=session.stdin, flush=True)
            assert session.stdout.readline() == "\n", call

        # A first use imports modules, which is not what is being compared.
        for call in CALLS:
            run(call)
        for call in [*CALLS, *WHOLE_CALLS]:
            with node.timing(call, partial(rig.own_cpu_ns, session.pid)):
                run(call)
