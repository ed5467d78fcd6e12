"""Checks that another build of `forge`, whose command line is the arguments, computes the same bits as this one."""

import subprocess
import sys
import tempfile
from pathlib import Path

import forge_hub
import numpy

SAMPLES = Path(__file__).parents[2] / "tests/it/determinism"
CALL = {
    "option": "call",
    "spot": 100,
    "strike": 105,
    "rate": 0.03,
    "maturity": 1,
    "samples": 20_000,
    "seed": 1,
}
field = numpy.random.default_rng(1).normal(size=(90, 130))
JOBS = {
    "european": lambda kinds: kinds.monte_carlo(
        "european", volatility=0.2, quantiles=[0.99], **CALL
    ),
    "heston": lambda kinds: kinds.monte_carlo(
        "heston", v0=0.04, kappa=2, theta=0.04, xi=0.3, rho=-0.7, **CALL
    ),
    "gemm": lambda kinds: kinds.blas(field, field.T),
    "cholesky": lambda kinds: kinds.blas(op="cholesky", A=numpy.cov(field)),
    "climate_pca": lambda kinds: kinds.climate_pca(field, modes=4),
    "cat_model": lambda kinds: kinds.cat_model(
        SAMPLES / "storm.csv", SAMPLES / "towns.csv", years=1, members=20, years_simulated=1000
    ),
}


def digests(hub, **where):
    kinds = hub.options(verify="none", **where).kinds
    jobs = {name: start(kinds) for name, start in JOBS.items()}
    return {
        name: job.wait(600).status()["result"]["digest"] for name, job in jobs.items()
    }


with forge_hub.local() as hub, tempfile.TemporaryDirectory() as folder:
    native = digests(hub)
    provider = hub.request("POST", "/v1/providers", {"name": "other"})["id"]
    token = hub.request(
        "POST", "/v1/agents/enrolments", {"provider": provider, "anchor": True}
    )["token"]
    command = [
        *sys.argv[1:],
        "agent",
        "run",
        f"--data={folder}/agent",
        f"--token={token}",
        "--region=other",
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as agent:
        try:
            assert agent.stdout.readline(), "the agent did not start"
            other = digests(hub, regions="other")
        finally:
            agent.kill()
for name in JOBS:
    print("ok" if other[name] == native[name] else "FAIL", name, other[name])
sys.exit(other != native)
