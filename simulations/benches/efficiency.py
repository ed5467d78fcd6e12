"""Compares the CPU time of a job with that of the tool that a user would run on one machine instead.

    FORGE=target/dist/forge python efficiency.py [--no-anchor] [european] [gemm] [pca] [video]

Requires Linux, NumPy, netCDF4 and ffmpeg. Both sides include reading the inputs and writing the outputs, and every
result is compared with the tool's. Prints one JSON line per workload:

    total_ratio  (hub + agent) / tool, the overhead of distributing the job
    hub_ratio    hub / tool; no number of agents makes the job more than 1 / hub_ratio times faster than the tool

The agent is an anchor. With `--no-anchor`, new agents of two providers share the job and check each other.
"""

import os

os.environ["OPENBLAS_NUM_THREADS"] = "1"

import json
import math
import resource
import subprocess
import sys
import time

import numpy as np
from rig import cluster, cpu_seconds, forge

rng = np.random.default_rng(1)


def timed(function):
    used = lambda: sum(sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    before = used()
    value = function()
    return value, used() - before


def fetch(entry, name):
    forge("blob", "get", entry["digest"], name)
    return name


def european():
    samples, block = 200_000_000, 20_000

    def tool():
        total = 0.0
        for _ in range(samples // block):
            z = rng.standard_normal(block)
            z *= 0.2
            z += 0.03
            np.exp(z, out=z)
            z -= 1
            np.maximum(z, 0, out=z)
            total += z.sum()
            z @ z
        return 100 * math.exp(-0.05) * total / samples

    spec = f"monte_carlo model=european spot=100 strike=100 rate=0.05 volatility=0.2 maturity=1 option=call samples={samples} seed=1"
    return spec, tool, lambda result, price: abs(result["mean"]["value"] - price) < 0.01


def gemm():
    for name in "AB":
        np.save(name, rng.standard_normal((4096, 4096)))
    tool = lambda: np.save("C", np.load("A.npy") @ np.load("B.npy"))
    check = lambda result, _: np.allclose(np.load(fetch(result["C"], "got.npy")), np.load("C.npy"), atol=1e-9)
    return "blas op=gemm dtype=f64 A=@A.npy B=@B.npy", tool, check


def pca():
    import netCDF4

    steps, rows, columns = 960, 181, 360
    patterns, series = rng.standard_normal((5, rows * columns), dtype="f4"), (rng.standard_normal((steps, 5)) * [8, 5, 3, 2, 1]).astype("f4")
    with netCDF4.Dataset("field.nc", "w") as file:
        for name, length in (("time", steps), ("lat", rows), ("lon", columns)):
            file.createDimension(name, length)
        file.createVariable("lat", "f8", ("lat",))[:] = np.linspace(90, -90, rows)
        noise = rng.standard_normal((steps, rows * columns), dtype="f4")
        file.createVariable("t", "f4", ("time", "lat", "lon"), chunksizes=(240, 91, 180))[:] = (series @ patterns + noise + 288).reshape(-1, rows, columns)

    def tool():
        with netCDF4.Dataset("field.nc") as file:
            file.set_auto_mask(False)
            x = file["t"][:].astype("f8")
            x -= x.mean(0)
            x *= np.sqrt(np.cos(np.deg2rad(file["lat"][:])).clip(0))[:, None]
        x = x.reshape(steps, -1)
        values, vectors = np.linalg.eigh(x @ x.T)
        np.save("eofs", vectors[:, -5:].T @ x)
        return values[-1] / (steps - 1)

    spec = "climate_pca members=@field.nc layout=netcdf var=t lat=from_file weights=sqrt_cos_lat modes=5 mask=fill outputs=eigenvalues,eofs,pcs"
    return spec, tool, lambda result, first: math.isclose(result["eigenvalues"][0]["value"], first, rel_tol=1e-6)


def video():
    ffmpeg = lambda arguments: subprocess.run(f"ffmpeg -nostdin -v error -y {arguments}".split(), check=True)
    ffmpeg("-f lavfi -i testsrc2=s=1280x720:r=25:d=20 -f lavfi -i sine=d=20 -c:v libx264 -preset ultrafast -g 50 -c:a aac in.mp4")
    tool = lambda: ffmpeg("-i in.mp4 -c:v libx264 -preset veryfast -crf 23 -threads 1 -c:a aac out.mp4")
    check = lambda result, _: 0.5 < result["output"]["bytes"] / os.path.getsize("out.mp4") < 1.5
    return "ffmpeg input=@in.mp4 video.codec=libx264 video.args.preset=veryfast container=mp4", tool, check


names = set(sys.argv[1:]) - {"--no-anchor"}
for workload in (european, gemm, pca, video):
    if names and workload.__name__ not in names:
        continue
    with cluster(has_anchor="--no-anchor" not in sys.argv) as processes:
        spec, tool, check = workload()
        expected, tool_s = timed(tool)
        before = [cpu_seconds(pid) for pid in processes]
        job = forge("submit", "--detach", *spec.split(), "-o", "id")
        forge("job", "wait", job)
        result = json.loads(forge("job", "result", job, "-o", "json"))
        assert check(result, expected), result
        # Include the cleanup after the job.
        time.sleep(0.5)
        hub_s, *agents_s = (cpu_seconds(pid) - start for pid, start in zip(processes, before))
        agent_s = sum(agents_s)
    figures = dict(tool_s=tool_s, hub_s=hub_s, agent_s=agent_s, total_ratio=(hub_s + agent_s) / tool_s, hub_ratio=hub_s / tool_s)
    print(json.dumps({"workload": workload.__name__} | {name: round(value, 3) for name, value in figures.items()}), flush=True)
