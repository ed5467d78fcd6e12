"""Measures the overhead of `forge run` against its peers, the latency of live logs, and a job of a million tasks.

    FORGE=target/dist/forge python simulations/benches/commands.py [overhead] [logs] [scale] [workdir]

`overhead` needs GNU parallel and `pip install hyperqueue`; a missing peer is reported as skipped. Each runs `/bin/true`
10,000 times on two CPUs. Only Forge Hub records every task durably and runs it in a sandbox. Prints NDJSON.
"""

import importlib.util
import json
import os
import resource
import shutil
import statistics
import subprocess
import sys
import time
from pathlib import Path

from rig import FORGE, add_agent, cluster, cpu_seconds, forge, node

TASKS = int(os.environ.get("TASKS", 10_000))
SCALE_TASKS = 100 * TASKS
CPU_OF_XARGS_MAX = 1.75
WORKDIR_RATIO_MAX = 2
LOG_LINES = 30
LOG_LATENCY_S_MAX = 2

# Prints the time from submission to completion, which leaves out starting Python and the cluster.
HYPERQUEUE = f"""
import time
from hyperqueue import Job, LocalCluster
from hyperqueue.cluster import WorkerConfig
with LocalCluster(worker_config=WorkerConfig(cores=2)) as cluster:
    client, started, job = cluster.client(), time.monotonic(), Job()
    for _ in range({TASKS}):
        job.program(["/bin/true"], stdout=None, stderr=None)
    client.wait_for_jobs([client.submit(job)])
    print(time.monotonic() - started)
"""


def report(**figures):
    print(json.dumps({name: round(value, 3) if isinstance(value, float) else value for name, value in figures.items()}), flush=True)


def measure(arguments, stdin=""):
    """Runs a command, and returns its output, its wall time and the CPU time of all its processes."""
    used = lambda: sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    cpu, started = used(), time.monotonic()
    done = subprocess.run(arguments, input=stdin, capture_output=True, text=True)
    assert done.returncode == 0, (arguments, done.stderr[-1000:])
    return done.stdout, time.monotonic() - started, used() - cpu


def overhead():
    lines = "".join(f"{task}\n" for task in range(TASKS))
    runs = {"xargs": measure(["xargs", "-P2", "-n1", "/bin/true"], lines)[1:]}
    if shutil.which("parallel"):
        runs["parallel"] = measure(["parallel", "-j2", "/bin/true"], lines)[1:]
    with cluster() as processes:
        if importlib.util.find_spec("hyperqueue"):
            output, _, cpu_s = measure([sys.executable, "-c", HYPERQUEUE])
            runs["hyperqueue"] = float(output.split()[-1]), cpu_s
        before = [cpu_seconds(pid) for pid in processes]
        table, wall_s, client_s = measure([FORGE, "run", "--each", f"n=1..{TASKS}", "-o", "csv", "--", "/bin/true"])
        hub_s, agent_s = (cpu_seconds(pid) - start for pid, start in zip(processes, before))
    assert table.count(",succeeded,") == TASKS, table[:1000]
    runs["forge"] = wall_s, hub_s + agent_s + client_s
    for tool in ("xargs", "parallel", "hyperqueue", "forge"):
        if tool not in runs:
            report(bench="overhead", tool=tool, skipped=True)
            continue
        wall_s, cpu_s = runs[tool]
        parts = dict(hub_s=hub_s, agent_s=agent_s, client_s=client_s) if tool == "forge" else {}
        report(bench="overhead", tool=tool, tasks=TASKS, wall_s=wall_s, cpu_s=cpu_s, cpu_of_xargs=cpu_s / runs["xargs"][1], **parts)
    ratio = runs["forge"][1] / runs["xargs"][1]
    report(bench="overhead", against="xargs", ratio=ratio, ratio_max=CPU_OF_XARGS_MAX, met=ratio <= CPU_OF_XARGS_MAX)


def logs():
    """Times each line from a task's print to its arrival from `forge logs --follow`."""
    # The pause is no multiple of a polling interval, so lines are printed at every phase of it.
    script = f"for _ in $(seq {LOG_LINES}); do date +%s.%N; sleep 0.37; done"
    with cluster():
        job = forge("run", "--each", "n=1..2", "--detach", "-o", "id", "--", "sh", "-c", script)
        with subprocess.Popen([FORGE, "logs", job, "--follow"], stdout=subprocess.PIPE, text=True) as follower:
            latencies = [time.time() - float(line.split()[-1]) for line in follower.stdout]
    assert follower.returncode == 0 and len(latencies) == 2 * LOG_LINES, (follower.returncode, latencies)
    report(bench="logs", lines=len(latencies), median_s=statistics.median(latencies), max_s=max(latencies))
    assert max(latencies) <= LOG_LATENCY_S_MAX, f"a line took more than {LOG_LATENCY_S_MAX} s to appear"


def anonymous_mib(pid):
    with open(f"/proc/{pid}/status") as file:
        return next(int(line.split()[1]) / 1024 for line in file if line.startswith("RssAnon:"))


def scale():
    with cluster() as (hub, _):
        started = time.monotonic()
        job = forge("run", "--each", f"n=1..{SCALE_TASKS}", "--detach", "-o", "id", "--", "/bin/echo", '{"n":{n}}')
        submit_s, memory = time.monotonic() - started, {}
        for mark in range(TASKS, 10 * TASKS + 1, TASKS):
            while (shown := json.loads(forge("job", "show", job, "-o", "json")))["progress"]["succeeded"] < mark:
                assert shown["state"] not in ("failed", "cancelled"), shown
                time.sleep(0.2)
            memory[mark] = round(anonymous_mib(hub), 1)
        forge("cancel", job)
        table, paging_s, _ = measure([FORGE, "job", "result", job, "-o", "csv"])
    assert table.count("\n") == SCALE_TASKS + 1, table[:1000]
    report(bench="scale", tasks=SCALE_TASKS, submit_s=submit_s, hub_mib_after_tasks=memory, paging_s=paging_s)


def cpu_of_python_tasks(tasks, sandbox, options):
    """Returns the CPU time of the hub, the agent and the client, beside a folder of 2,000 files and 40 MB."""
    with node() as started:
        add_agent(started, "agent", "--anchor", options=f"--sandbox {sandbox}")
        for number in range(2000):
            path = Path(f"project/{number % 40}/{number}.bin")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(os.urandom(20_000))
        pids = [process.pid for process in started.processes.values()]
        before = sum(map(cpu_seconds, pids))
        _, _, client_s = measure([FORGE, "run", *options, "--each", f"n=1..{tasks}", "--", "python3", "-c", "pass"])
        return sum(map(cpu_seconds, pids)) - before + client_s


def workdir():
    """Compares short tasks with and without `--workdir`, in the sandbox and without namespaces."""
    for tasks, sandbox in ((TASKS // 10, "required"), (TASKS // 100, "off")):
        plain_s = cpu_of_python_tasks(tasks, sandbox, [])
        workdir_s = cpu_of_python_tasks(tasks, sandbox, ["--workdir", "project"])
        ratio = workdir_s / plain_s
        bar = dict(ratio_max=WORKDIR_RATIO_MAX, met=ratio <= WORKDIR_RATIO_MAX) if sandbox == "required" else {}
        report(bench="workdir", tasks=tasks, sandbox=sandbox, plain_s=plain_s, workdir_s=workdir_s, ratio=ratio, **bar)


for bench in (overhead, logs, scale, workdir):
    if bench.__name__ in (sys.argv[1:] or [bench.__name__]):
        bench()
