"""Jobs in every phase at once, each with a client that waits for it.

Tasks count their starts in the volume `shared`, where they also wait for the events `struck` and `repaired`. The shim
keeps a job in any other phase, by holding up the read or write that has the job's marker in it.

Each agent is a region. A held transfer can stall the others of its agent, so the jobs that still have to transfer
something before the fault run on a1, and those whose transfers are held on a2.
"""

import shutil
import sys
import time
from pathlib import Path

import numpy
from cluster import FORGE, wait_until
from isolated import HERE

#: A file of this many lines exceeds the buffers of a connection, and needs no multipart upload.
LINE_COUNT = 300_000
#: How long all clients together get to finish after the repair.
FINISH_SECONDS = 120
SCRIPT = """echo started >> shared/$1.starts
echo $1 began
until [ -e shared/$2 ]; do sleep 0.5; done
cat *.in | tr a-z A-Z > $1.txt
echo $1 ended
"""
#: The shim's file for each job that it holds. The markers of the matrix products are in the headers of `.npy` files.
HOLDS = {
    "planning": Path("shim/node/read/'shape': (143, 3)"),
    "fetching": Path("shim/agent/write/data of fetching"),
    "delivering": Path("shim/node/write/DATA OF DELIVERING"),
    "reducing": Path("shim/node/write/'shape': (137, 141)"),
    "saving": Path("shim/client/write/DATA OF SAVING"),
    "download": Path("shim/client/write/DATA OF DOWNLOAD"),
}
#: For each job, its state on the hub when the fault strikes, or else the phases of its tasks.
PHASES = {
    "planning": "planning",
    "queued": "running+queued",
    "fetching": "fetching",
    "running": "running",
    "delivering": "delivering",
    "reducing": "reducing",
    "saving": "succeeded",
    "map": "running+running+queued",
    "executor": "running+running",
    "download": "succeeded",
}


def announce(event):
    Path("shared", event).touch()


def hold(name):
    HOLDS[name].parent.mkdir(parents=True, exist_ok=True)
    HOLDS[name].touch()


def release(keep=()):
    """Let the jobs run into the fault."""
    announce("struck")
    for name in HOLDS.keys() - keep:
        HOLDS[name].unlink(missing_ok=True)


def contents_of(task):
    return f"data of {task}\n" * LINE_COUNT


class Workload:
    def __init__(self, cluster, report):
        self._cluster = cluster
        self._report = report
        #: The names of each client's tasks.
        self._tasks = {}
        #: The expected text of each saved file, and the expected value of each saved matrix.
        self._texts = {}
        self._products = {}

    def start(self):
        """Bring every job into its phase. Those that are held come last, so that no timer expires before the fault."""
        Path("task.sh").write_text(SCRIPT)
        announce("begun")
        # A submission reads the inputs too, so this job is accepted first, and planned once its dependency ends.
        gate = self._cluster.forge("run --detach -o id --open --memory 64MiB -- true")
        self._start_product("planning", 143, "--after", gate)
        self._start_command("running", "a1", "repaired")
        self._start_command("queued", "a2", "struck", task_count=2)
        for name in ("map", "executor"):
            self._start_python(name, [f"{name}-{number}" for number in range(3)])
        self._start_snakemake()
        for task in ("running-0", "queued-0", "map-0", "map-1", "executor-0", "executor-1", "snakemake-0"):
            wait_until(Path(f"shared/{task}.starts").exists, f"{task} to start")
        wait_until(lambda: self._phase("planning"), "the job `planning`")

        for name in HOLDS.keys() - {"planning"}:
            hold(name)
        self._start_command("saving", "a1", "begun")
        self._start_python("download", ["download"])
        self._start_command("delivering", "a2", "begun")
        wait_until(Path("shared/delivering-0.starts").exists, "delivering-0 to start")
        self._start_command("fetching", "a2", "begun")
        self._wait_for_phases("fetching", "delivering", "saving", "download")
        self._start_product("reducing", 137)
        self._wait_for_phases("reducing")
        hold("planning")
        self._cluster.forge(f"job close {gate}")
        self._wait_for_phases(*PHASES)

        observed = {name: self._phase(name) for name in PHASES}
        assert observed == PHASES, f"a job has left its phase: {observed}"
        labels = [f"{name}={phase}{' (held)' if name in HOLDS else ''}" for name, phase in observed.items()]
        self._report.note(f"observed {', '.join(labels)}")

    def _spawn(self, name, tasks, command):
        self._tasks[name] = tasks
        self._cluster.spawn(name, command)

    def _start_command(self, name, agent, event, task_count=1):
        tasks = [f"{name}-{number}" for number in range(task_count)]
        for task in tasks:
            Path(f"{task}.in").write_text(contents_of(task))
            self._texts[f"{name}/{task}.txt"] = contents_of(task).upper()
        options = f"--name {name} --save {name} --memory 64MiB --volume shared:rw --max-concurrency 1"
        task = tasks[0]
        if task_count > 1:
            options += f" --each part={','.join(tasks)}"
            task = "{part}"
        line = (
            f"run {options} --region {agent} --input task.sh {task}.in --output {task}.txt -- sh task.sh {task} {event}"
        )
        self._spawn(name, tasks, [FORGE, *line.split()])

    def _start_product(self, name, row_count, *options):
        generator = numpy.random.default_rng(row_count)
        left = generator.integers(100, size=(row_count, 3)).astype(float)
        right = generator.integers(100, size=(3, 141)).astype(float)
        numpy.save(f"{name}-a.npy", left)
        numpy.save(f"{name}-b.npy", right)
        self._products[f"{name}/C.npy"] = left @ right
        line = f"submit blas A=@{name}-a.npy B=@{name}-b.npy --name {name} --save {name} --region a1"
        self._spawn(name, [], [FORGE, *line.split(), *options])

    def _start_python(self, name, tasks):
        # A client sends its folder along, and the shim would hold up any upload that lists its markers.
        Path(name).mkdir()
        self._spawn(name, tasks, ["env", f"--chdir={name}", sys.executable, HERE / "clients.py", name])

    def _start_snakemake(self):
        Path("workflow").mkdir()
        shutil.copy(HERE / "Snakefile", "workflow")
        self._texts |= {"workflow/first.txt": "1\n", "workflow/second.txt": "2\n"}
        options = ["--executor=forge", "--jobs=4", "--forge-options=--volume shared:rw --memory 64MiB --region a1"]
        command = ["env", "--chdir=workflow", sys.executable, "-m", "snakemake", *options]
        self._spawn("snakemake", ["snakemake-0", "snakemake-1"], command)

    def _phase(self, name):
        assert self._cluster.processes[name].poll() is None, f"{name} has exited: {Path(f'{name}.log').read_text()}"
        jobs = self._cluster.get(f"/v1/jobs?name={name}")["data"]
        if not jobs:
            return None
        if jobs[0]["state"] != "running" or not self._tasks[name]:
            return jobs[0]["state"]
        tasks = self._cluster.get(f"/v1/jobs/{jobs[0]['id']}/tasks")["data"]
        return "+".join(task.get("phase") or task["state"] for task in tasks)

    def _wait_for_phases(self, *names):
        for name in names:
            wait_until(lambda name=name: self._phase(name) == PHASES[name], f"`{name}` to be {PHASES[name]}")
            if name in HOLDS:
                wait_until(HOLDS[name].read_bytes, f"`{name}` to be held")

    def check(self):
        """Wait for the clients, and check their results, what they printed, and how often each task started."""
        deadline = time.monotonic() + FINISH_SECONDS
        processes = [self._cluster.processes[name] for name in self._tasks]
        while time.monotonic() < deadline and any(process.poll() is None for process in processes):
            time.sleep(0.3)
        for name, tasks in self._tasks.items():
            with self._report.checking(f"the client `{name}`"):
                self._check_client(name)
            for task in tasks:
                with self._report.checking(f"the task `{task}`"):
                    starts = Path(f"shared/{task}.starts")
                    count = starts.read_text().count("\n") if starts.exists() else 0
                    assert count == 1, f"it started {count} times"
        with self._report.checking("the saved files"):
            missing = [path for path in self._texts | self._products if not Path(path).exists()]
            assert not missing, f"{missing} are missing"
            for path, text in self._texts.items():
                assert Path(path).read_text() == text, f"{path} is wrong"
            for path, product in self._products.items():
                assert numpy.array_equal(numpy.load(path), product), f"{path} is wrong"

    def _check_client(self, name):
        code = self._cluster.processes[name].poll()
        outcome = "is still waiting" if code is None else f"exited with {code}"
        assert code == 0, f"it {outcome}: {Path(f'{name}.log').read_text()[-400:]}"
        if name in ("fetching", "running", "delivering", "saving", "map", "executor"):
            printed = Path(f"{name}.out").read_text()
            counts = {printed.count(f"{task} {word}") for task in self._tasks[name] for word in ("began", "ended")}
            assert counts == {1}, f"its output has a gap or a repetition: {printed!r}"
