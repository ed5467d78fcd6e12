"""Rehearses a large fleet of emulated agents, and compares the figures with their targets.

    FORGE=target/release/forge python simulations/benches/rehearsal.py [--plot FILE] [cost] [burst] [load] [million]

Needs `forge-benches` beside FORGE or in BENCHES, matplotlib for the plot, and a limit of 20,000 open files. Prints NDJSON, and fails
if a target is missed, or a task is lost or repeated without cause.
"""

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path

FORGE = Path(os.environ.setdefault("FORGE", "target/release/forge")).resolve()
BENCHES = os.environ.get("BENCHES", FORGE.with_name("forge-benches"))
CPUS = 8
#: The offered loads of the sweep, in tasks per second. Each runs on the same fleet, with shorter tasks.
LOADS = (1000, 2000, 4000, 8000, 16_000, 32_000)
SWEEP_AGENTS = 2000
missed = []


def fleet(options):
    """Runs one rehearsal, and prints and returns its figures."""
    command = [BENCHES, "fleet", *options.split(), "-o", "json"]
    figures = json.loads(subprocess.check_output(command))
    print(json.dumps({"command": f"forge-benches fleet {options}", "figures": figures}), flush=True)
    return figures


def lines(agents, rate, tasks, options=""):
    """Runs tasks that print a line, and that are just long enough to keep a steady fleet busy at this rate."""
    seconds = agents * CPUS / rate
    return fleet(f"--program line --steady --agents {agents} --task-seconds {seconds:g} --tasks {tasks} {options}")


def busy_us(figures):
    """Returns the nodes' CPU time per task, without what the same fleet costs when it is idle."""
    return figures["cpu_us_per_task"] - 1e6 * figures["idle_cpus"] * figures["seconds"] / figures["tasks"]


def report(target, value, at_most=None, at_least=None):
    is_met = value <= at_most if at_least is None else value >= at_least
    print(json.dumps({"target": target, "value": round(value, 3), "limit": at_most or at_least, "met": is_met}), flush=True)
    if not is_met:
        missed.append(target)


def cost(_):
    """Compares attachments with uploads, at a rate that both can sustain."""
    uploaded = lines(500, 200, 8000, "--nodes 3 --upload")
    attached = lines(500, 200, 8000, "--nodes 3")
    report("CPU time of an attached line, relative to an uploaded one", busy_us(attached) / busy_us(uploaded), at_most=1 / 3)
    report("files per task on each node", attached["files_per_task"], at_most=0.1)


def burst(_):
    for options in "", "--restart":
        fleet(f"--agents 2000 --nodes 3 --burst --tasks 32000 {options}")


def load(arguments):
    runs = [lines(SWEEP_AGENTS, rate, min(40 * rate, 60_000)) for rate in LOADS]
    throughputs = [figures["audit"]["tasks_per_s"] for figures in runs]
    saturating = next((rate for rate, throughput in zip(LOADS, throughputs) if throughput < 0.9 * rate), LOADS[-1])
    # Shorter tasks cost less each, so a load is compared only with the peak of the lighter ones.
    shares = [throughputs[at] / max(throughputs[:at]) for at, rate in enumerate(LOADS) if rate >= 4 * saturating]
    assert shares, "this machine needs higher LOADS"
    report("throughput from four times saturation on, relative to the peak before", min(shares), at_least=0.8)
    if arguments.plot:
        plot(throughputs, arguments.plot)


def plot(throughputs, path):
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 3.2), layout="constrained")
    axes = figure.subplots()
    axes.plot(LOADS, LOADS, linestyle=":", color="grey", label="Offered load")
    axes.plot(LOADS, throughputs, marker="o", label=f"One node, {SWEEP_AGENTS:,} emulated agents")
    axes.set(xscale="log", xlabel="Offered load (tasks per second)", ylabel="Throughput (tasks per second)")
    axes.set_ylim(0, 1.4 * max(throughputs))
    axes.set_xticks(LOADS, [f"{rate:,}" for rate in LOADS])
    axes.minorticks_off()
    axes.legend(loc="lower right", frameon=False)
    figure.savefig(path, dpi=120)


def million(_):
    large = lines(10_000, 1000, 1_000_000, "--show")
    small = lines(500, large["audit"]["tasks_per_s"], 30_000)
    report("CPU time per task with 10,000 agents, relative to 500", busy_us(large) / busy_us(small), at_most=1.5)
    report("peak memory in GiB", large["rss_kib_peak"] / 2**20, at_most=4)
    report("job show with 1,000,000 tasks, relative to 1,000", large["job_show_ms"] / large["small_job_show_ms"], at_most=3)


PARTS = {part.__name__: part for part in (cost, burst, load, million)}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--plot", help="where to save the plot of throughput against offered load")
    arguments = parser.parse_args()
    for name in arguments.parts or PARTS:
        PARTS[name](arguments)
    if missed:
        sys.exit(f"missed: {'; '.join(missed)}")
