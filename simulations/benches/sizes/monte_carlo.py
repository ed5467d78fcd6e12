"""Runs every `monte_carlo` model at a realistic size, and compares the results with closed forms.

    FORGE=path/to/forge python monte_carlo.py [SCALE]

Submits to the current context. SCALE multiplies the sample counts and defaults to 1, which takes about 20 CPU seconds.
Exits with an error if a result is wrong or has a warning.
"""

import json
import math
import os
import subprocess
import sys
import tempfile
import time
from statistics import NormalDist

import numpy

FORGE = os.environ.get("FORGE", "forge")
SCALE = float(sys.argv[1]) if len(sys.argv) > 1 else 1
NORMAL = NormalDist()


def forge(*arguments):
    return subprocess.run([FORGE, *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def run(fields, samples):
    began = time.monotonic()
    job = forge("submit", "--detach", "monte_carlo", *fields.split(), f"samples={int(samples * SCALE)}", "-o", "id")
    forge("job", "wait", job)
    result = json.loads(forge("job", "result", job, "-o", "json"))
    if result.get("warnings"):
        sys.exit(f"{fields}: {result['warnings']}")
    return result | {"seconds": round(time.monotonic() - began, 1)}


def check(name, result, found, expected, tolerance):
    print(json.dumps({"case": name, "seconds": result["seconds"], "found": found, "expected": expected}), flush=True)
    if not abs(found - expected) <= tolerance:
        sys.exit(f"{name}: the error exceeds {tolerance}")


def mean(name, fields, samples, expected):
    result = run(fields, samples)
    check(name, result, result["mean"]["value"], expected, 4 * result["stderr"]["value"])


def call(log_mean, variance):
    """The price of a call with strike 100 on a lognormal variable, discounted at 5% for a year."""
    d = (log_mean - math.log(100)) / math.sqrt(variance)
    return math.exp(-0.05) * (math.exp(log_mean + variance / 2) * NORMAL.cdf(d + math.sqrt(variance)) - 100 * NORMAL.cdf(d))


def black_scholes(spot):
    return call(math.log(spot) + 0.03, 0.04)


OPTION = "spot=100 strike=100 maturity=1 option=call"
GBM = f"{OPTION} rate=0.05 volatility=0.2"
mean("pi", "model=pi", 2e8, math.pi)
mean("european", f"model=european {GBM}", 2e8, black_scholes(100))
geometric = call(math.log(100) + 0.03 * 253 / 504, 0.04 * 253 * 505 / (6 * 252**2))
mean("asian", f"model=asian {GBM} steps=252 averaging=geometric", 2e6, geometric)
mean("barrier", f"model=barrier {GBM} barrier=90 knock=in", 1e8, 0.9**1.5 * black_scholes(81))
# The Feller condition is violated 25 times over. The price is from Fourier inversion.
mean("heston", f"model=heston {OPTION} rate=0 v0=0.04 kappa=0.5 theta=0.04 xi=1 rho=-0.9", 4e6, 4.4034)
mean("integral", "model=integral expression=sin(x0)*exp(x1) lower=0,0 upper=1,1", 1e8, (1 - math.cos(1)) * (math.e - 1))
mean("expr", "model=expr expression=exp(0.5*z0)*u0^1.5", 1e8, math.exp(0.125) / 2.5)

with tempfile.TemporaryDirectory() as folder:
    generator = numpy.random.default_rng(1)
    covariance = numpy.cov(generator.normal(0, 0.02, (512, 2000)) + generator.normal(0, 0.01, 2000))
    column = generator.lognormal(size=100_000)
    numpy.save(f"{folder}/covariance.npy", covariance)
    numpy.save(f"{folder}/column.npy", column)

    result = run(f"model=portfolio_var weights={','.join(['1'] * 512)} covariance=@{folder}/covariance.npy", 2e8)
    deviation, z, tail = math.sqrt(covariance.sum()), NORMAL.inv_cdf(0.01), result["quantiles"][0]
    tolerance = deviation * (2.7 / 256 + 20 / math.sqrt(result["samples"]))
    check("99% VaR", result, -tail["value"]["value"], -deviation * z, tolerance)
    check("99% ES", result, -tail["expected_shortfall"]["value"], deviation * NORMAL.pdf(z) / 0.01, tolerance)

    result, variance = run(f"model=bootstrap column=@{folder}/column.npy", 1e4), column.var() / len(column)
    check("bootstrap", result, result["variance"]["value"], variance, 4 * variance * math.sqrt(2 / result["samples"]))
