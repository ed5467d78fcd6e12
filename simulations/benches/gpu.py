"""Times Monte Carlo jobs on one NVIDIA GPU from submission to result, beside JAX and hand-written CUDA.

    FORGE=target/dist/forge python simulations/benches/gpu.py [--seconds 10] [european asian heston expr]

Needs JAX and CuPy with CUDA, and `nvcc`. Every peer computes in f64 and sums the values and their squares. It is timed
after compiling, at the best of several batch sizes. Each job's digest is first compared with that of an agent's CPUs.
"""

import argparse
import functools
import json
import math
import os
import time
from collections.abc import Callable
from typing import Any

os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"

import cupy
import jax
import jax.numpy as jnp
from rig import add_agent, forge, node

jax.config.update("jax_enable_x64", True)

OPTION = "spot=100 strike=100 rate=0.05 maturity=1 option=call"
SAMPLES_MAX = 2**40
#: The fields of each job, and its number of time steps.
JOBS = {
    "european": (f"model=european {OPTION} volatility=0.2", 1),
    "asian": (f"model=asian {OPTION} volatility=0.2 steps=252", 252),
    "heston": (f"model=heston {OPTION} v0=0.05 kappa=1.5 theta=0.06 xi=0.7 rho=-0.6 steps=64", 64),
    "expr": ("model=expr expression=min(exp(0.8*z0+0.3*z1),5)*u0^1.7+sqrt(abs(z1))*tanh(z0)+1", 1),
}

ASIAN_CUDA = r"""
#include <curand_kernel.h>
extern "C" __global__ void asian(int pairs, int steps, double *sums) {
    const int id = blockIdx.x * blockDim.x + threadIdx.x;
    const double drift = 0.03 / steps, deviation = 0.2 / sqrt((double)steps);
    curandStatePhilox4_32_10_t random;
    curand_init(1, id, 0, &random);
    double sum = 0, squares = 0;
    for (int pair = 0; pair < pairs; pair++) {
        double2 log_price = {0, 0}, total = {0, 0};
        for (int step = 0; step < steps; step++) {
            const double2 z = curand_normal2_double(&random);
            total.x += exp(log_price.x += drift + deviation * z.x);
            total.y += exp(log_price.y += drift + deviation * z.y);
        }
        const double a = fmax(100 * total.x / steps - 100, 0.0), b = fmax(100 * total.y / steps - 100, 0.0);
        sum += a + b;
        squares += a * a + b * b;
    }
    sums[2 * id] = sum;
    sums[2 * id + 1] = squares;
}
"""


def payoff(growth: jax.Array) -> jax.Array:
    return math.exp(-0.05) * jnp.maximum(100 * growth - 100, 0)


def european(key: jax.Array, count: int) -> jax.Array:
    return payoff(jnp.exp(0.03 + 0.2 * jax.random.normal(key, (count,))))


def asian(key: jax.Array, count: int, steps: int = 252) -> jax.Array:
    def step(state: Any, key: jax.Array) -> Any:
        log_price = state[0] + 0.03 / steps + 0.2 / steps**0.5 * jax.random.normal(key, (count,))
        return (log_price, state[1] + jnp.exp(log_price)), None

    (_, total), _ = jax.lax.scan(step, (jnp.zeros(count), jnp.zeros(count)), jax.random.split(key, steps))
    return payoff(total / steps)


def heston(key: jax.Array, count: int, steps: int = 64) -> jax.Array:
    """Andersen's quadratic-exponential scheme with the martingale correction, as in the kernel."""
    kappa, theta, xi, rho, dt = 1.5, 0.06, 0.7, -0.6, 1 / steps
    decay = math.exp(-kappa * dt)
    k2 = 0.5 * dt * (kappa * rho / xi - 0.5) + rho / xi
    k3 = 0.5 * dt * (1 - rho**2)
    a = k2 + k3 / 2

    def step(state: Any, key: jax.Array) -> Any:
        log_price, v = state
        keys = jax.random.split(key, 3)
        z_variance, z_price = (jax.random.normal(key, (count,)) for key in keys[:2])
        m = theta * (1 - decay) + decay * v
        s2 = xi**2 * (1 - decay) / kappa * (theta * (1 - decay) / 2 + decay * v)
        is_quadratic = s2 <= 1.5 * m * m
        centre = jnp.where(is_quadratic, jnp.sqrt(jnp.abs(m * m - s2 / 2)), m)
        scale = jnp.where(is_quadratic, s2 / 2, s2 + m * m) / (m + centre)
        exponential = scale * jnp.maximum(jnp.log(m / (scale * jax.random.uniform(keys[2], (count,)))), 0)
        after = jnp.where(is_quadratic, (jnp.sqrt(centre) + jnp.sqrt(scale) * z_variance) ** 2, exponential)
        rest = 1 - jnp.where(is_quadratic, 2 * a, a) * scale
        ratio = a * centre / rest
        log = jnp.log(jnp.where(is_quadratic, rest, 1 + ratio))
        correction = jnp.where(is_quadratic, ratio - log / 2, log) + k3 * v / 2
        return (log_price + 0.05 * dt + k2 * after - correction + jnp.sqrt(k3 * (v + after)) * z_price, after), None

    (log_price, _), _ = jax.lax.scan(step, (jnp.zeros(count), jnp.full(count, 0.05)), jax.random.split(key, steps))
    return payoff(jnp.exp(log_price))


def expr(key: jax.Array, count: int) -> jax.Array:
    keys = jax.random.split(key, 3)
    z0, z1 = (jax.random.normal(key, (count,)) for key in keys[:2])
    u0 = jax.random.uniform(keys[2], (count,))
    return jnp.minimum(jnp.exp(0.8 * z0 + 0.3 * z1), 5) * u0**1.7 + jnp.sqrt(jnp.abs(z1)) * jnp.tanh(z0) + 1


def median_seconds(run: Callable[[], object]) -> float:
    run()
    times = []
    for _ in range(3):
        began = time.perf_counter()
        run()
        times.append(time.perf_counter() - began)
    return sorted(times)[1]


def jax_speed(name: str) -> tuple[float, float]:
    """Returns JAX's samples per second, and its estimate of the mean."""
    model = {"european": european, "asian": asian, "heston": heston, "expr": expr}[name]

    @functools.partial(jax.jit, static_argnums=0)
    def sums(count: int, key: jax.Array) -> Any:
        values = model(key, count)
        return values.sum(), (values * values).sum()

    counts = [2**26, 2**28, 2**30] if JOBS[name][1] == 1 else [2**21, 2**24]
    key = jax.random.key(1)

    def speed(count: int) -> float:
        return count / median_seconds(lambda: jax.block_until_ready(sums(count, key)))

    return max(map(speed, counts)), float(sums(counts[-1], key)[0]) / counts[-1]


def cuda_speed() -> float:
    """Returns the samples per second of the Asian option with cuRAND."""
    blocks, threads, pairs = 32 * cupy.cuda.Device().attributes["MultiProcessorCount"], 256, 16
    kernel = cupy.RawKernel(ASIAN_CUDA, "asian", backend="nvcc", options=("-O3",))
    sums = cupy.empty(2 * blocks * threads)

    def run() -> None:
        kernel((blocks,), (threads,), (cupy.int32(pairs), cupy.int32(252), sums))
        cupy.cuda.Device().synchronize()

    return 2 * pairs * blocks * threads / median_seconds(run)


def submit(fields: str, samples: float, region: str = "gpu") -> tuple[float, Any]:
    """Runs a job on the agent in a region, and returns its seconds and its result."""
    began = time.perf_counter()
    arguments = [*fields.split(), f"samples={int(samples)}", "seed=1", "--region", region]
    job = forge("submit", "monte_carlo", *arguments, "-o", "id").split()[0]
    result = json.loads(forge("job", "result", job, "-o", "json"))
    return time.perf_counter() - began, result


def measure(name: str, seconds: float) -> dict[str, float]:
    fields, steps = JOBS[name]
    everything = f"{fields} quantiles=0.001,0.5,0.99999 exact_tail=true hist.edges=0,1,2,5,20"
    for compared in (everything, f"{fields} quantiles=0.99", fields):
        results = [submit(compared, 3e9 / steps, region)[1] for region in ("gpu", "gpu", "cpu")]
        assert results[0] == results[1] == results[2], (compared, results)

    trial_samples = 5e10 / steps
    samples = min(trial_samples * seconds / submit(fields, trial_samples)[0], SAMPLES_MAX)
    plain_seconds, result = submit(fields, samples)
    quantile_seconds, _ = submit(f"{fields} quantiles=0.99", samples)
    peer_speed, peer_mean = jax_speed(name)
    assert math.isclose(result["mean"]["value"], peer_mean, rel_tol=0.01), (result, peer_mean)
    speed = samples / plain_seconds
    figures = {
        "seconds": plain_seconds,
        "billion_steps_per_second": speed * steps / 1e9,
        "times_jax": speed / peer_speed,
        "quantile_time_ratio": quantile_seconds / plain_seconds,
    }
    if name == "asian":
        figures["times_cuda"] = speed / cuda_speed()
    return {figure: round(value, 2) for figure, value in figures.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=10, help="how long each timed job takes")
    parser.add_argument("models", nargs="*", default=list(JOBS))
    options = parser.parse_args()
    with node() as started:
        cpus = os.cpu_count() or 1
        add_agent(started, "gpu", "--anchor", cpus, "--region gpu")
        add_agent(started, "cpu", "--anchor", cpus, "--region cpu --gpu none")
        assert "used" in [agent["gpu_use"] for agent in started.json("agent list")["data"]], started.log("gpu")
        for name in options.models:
            print(json.dumps({"model": name, **measure(name, options.seconds)}), flush=True)


if __name__ == "__main__":
    main()
