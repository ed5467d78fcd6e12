"""Submits a job of every kind, with the values that JavaScript is most likely to change."""

import math
import os
from pathlib import Path

from rest import Rest
from samples import netcdf, npy

import forge_hub

DATA = Path(__file__).parents[1] / "oracles/data"
SEED = 2**64 - 59

api = Rest(os.environ["FORGE_URL"], os.environ["FORGE_KEY"])
matrix = api.upload(npy(4, 4, lambda row, column: row - column))
field = api.upload(netcdf(range(0, 20, 5), range(0, 20, 5), range(8), lambda t, y, x: math.sin(t * x + y)))
tracks, exposure = (api.upload((DATA / f"cat_model_{name}.csv").read_bytes()) for name in ("tracks", "exposure"))
grid = [{"name": "x", "values": ["0.10", str(SEED)]}, {"name": "n", "from": -2, "to": 1}]
specs = {
    "monte_carlo": {"model": "pi", "samples": 1000, "seed": SEED, "stream": 2**53 + 1},
    "blas": {"op": "gemm", "A": matrix, "B": matrix, "alpha": 1e19},
    "ffmpeg": {"input": matrix, "video": {"codec": "libx264"}},
    "climate_pca": {"members": [field], "modes": 1},
    "cat_model": {"tracks": tracks, "exposure": exposure, "years": 30, "seed": SEED},
    "command": {"argv": ["echo", "{x}"], "each": grid, "inputs": {"a": matrix}, "env": {"A": "1"}, "seed": SEED},
    "null": {"shards": 1},
}
# No agent has that much disk space, so nothing runs.
settings = {"requirements": {"disk_bytes": 2**63 + 1}, "allow_wait": True, "labels": {"n": "1"}}
for kind, spec in specs.items():
    api.submit({"kind": kind, "spec": spec} | settings)
forge_hub.Client().options(allow_wait=True, set={"seed": SEED}).submit(abs, -3)
