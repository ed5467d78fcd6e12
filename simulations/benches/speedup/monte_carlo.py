"""Monte Carlo jobs, against a numba loop and against NumPy or SciPy.

A sampler takes a generator, a count and its model's parameter. With the count None it draws one sample, which numba
fuses into a loop. NumPy draws that many samples at a time.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np
import scipy.stats

from .case import Case, Peer, Start

BLOCK_SAMPLES = 16384
PUT = "spot=100 strike=110 rate=0.03 maturity=1 option=put"
EXPRESSION = "min(exp(0.8*z0+0.3*z1),5)*u0^1.7+sqrt(abs(z1))*tanh(z0)+1"


def gbm(rng: Any, count: int | None, steps: int) -> Any:
    """An Asian put, or with one step a European one."""
    log = 0.0
    total = 0.0
    for _ in range(steps):
        log += -0.015 / steps + 0.3 / steps**0.5 * rng.standard_normal(count)
        total += np.exp(log)
    return np.exp(-0.03) * np.maximum(110 - 100 / steps * total, 0)


def heston(rng: Any, _count: None, steps: int) -> Any:
    """Andersen's QE scheme, without the martingale correction."""
    log = 0.0
    v = 0.05
    decay = np.exp(-1.5 / steps)
    for _ in range(steps):
        m = 0.06 + (v - 0.06) * decay
        psi = 0.49 * (1 - decay) / 1.5 * (v * decay + 0.03 * (1 - decay)) / m**2
        if psi <= 1.5:
            b2 = 2 / psi - 1 + np.sqrt(2 / psi * (2 / psi - 1))
            new = m / (1 + b2) * (np.sqrt(b2) + rng.standard_normal()) ** 2
        else:
            new = max(0.0, m * (psi + 1) / 2 * np.log(2 / (psi + 1) / (1 - rng.random())))
        area = (v + new) / 2 / steps
        log += 0.8 * np.sqrt(area) * rng.standard_normal() - area / 2 - 6 / 7 * (new - v + 1.5 * area - 0.09 / steps)
        v = new
    return max(110 * np.exp(-0.03) - 100 * np.exp(log), 0.0)


def expression(rng: Any, count: int | None, _parameter: None) -> Any:
    z0 = rng.standard_normal(count)
    z1 = rng.standard_normal(count)
    u0 = rng.random(count)
    return np.minimum(np.exp(0.8 * z0 + 0.3 * z1), 5) * u0**1.7 + np.sqrt(np.abs(z1)) * np.tanh(z0) + 1


def portfolio(rng: Any, count: int | None, deviation: float) -> Any:
    """Like the job's kernel, this reduces a portfolio to one normal variable."""
    return deviation * rng.standard_normal(count)


def resampled_mean(rng: Any, _count: None, column: Any) -> Any:
    total = 0.0
    for _ in range(len(column)):
        total += column[int(rng.random() * len(column))]
    return total / len(column)


def resampled_median(rng: Any, _count: None, ordered: Any) -> Any:
    counts: Any = np.zeros(len(ordered), np.int32)
    for _ in range(len(ordered)):
        counts[int(rng.random() * len(ordered))] += 1
    return ordered[np.searchsorted(counts.cumsum(), len(ordered) // 2 + 1)]


@dataclass(frozen=True)
class Model:
    #: The model's name and parameters in a spec.
    fields: str
    sampler: Callable[..., Any]
    parameter: Any


def case(name: str, samples: float, size: int = 1, quantile: float | None = None, share: float = 1) -> Case:
    """`size` is the number of steps, assets or values. The figure is the quantile if one is given, or else the mean."""
    model = _model(name, size)
    count = int(samples * share)

    def fused(start: Start) -> Any:
        njit = import_module("numba").njit(fastmath=True, inline="always", error_model="numpy")
        sample = njit(model.sampler)
        draw = njit(lambda rng, count, parameter: np.array([sample(rng, None, parameter) for _ in range(count)]))
        return simulate(draw, start)

    def simulate(draw: Callable[..., Any], start: Start) -> Any:
        rng = np.random.Generator(np.random.SFC64(1))
        draw(rng, 1, model.parameter)  # Compiles the loop.
        start(share)
        blocks = (draw(rng, min(BLOCK_SAMPLES, count - at), model.parameter) for at in range(0, count, BLOCK_SAMPLES))
        if quantile:
            return np.quantile(np.concatenate(list(blocks)), quantile, overwrite_input=True)
        # The job also sums the squares, for its standard error.
        total, _squares = np.sum([(block.sum(), block @ block) for block in blocks], axis=0)
        return total / count

    def bootstrap(start: Start) -> Any:
        column = np.load("input.npy")
        start(share / 4)
        result = scipy.stats.bootstrap(
            [column], getattr(np, name), n_resamples=count // 4, batch=20, method="percentile"
        )
        return result.confidence_interval.high

    def figure(result: Any) -> Any:
        estimate = result["quantiles"][0]["value"] if quantile else result["mean"]
        return estimate["value"]

    peers: dict[str, Peer] = {"numba": fused}
    if name in ("mean", "median"):
        peers["scipy"] = bootstrap
    elif name != "heston":
        peers["numpy"] = partial(simulate, model.sampler)
    spec = f"monte_carlo model={model.fields} samples={int(samples)}"
    if quantile:
        spec += f" quantiles={quantile}"
    return Case(spec, peers, figure, tolerance=0.03)


def _model(name: str, size: int) -> Model:
    """Returns a model, and writes its input file if it has one."""
    match name:
        case "european":
            return Model(f"european {PUT} volatility=0.3", gbm, 1)
        case "asian":
            return Model(f"asian {PUT} volatility=0.3 steps={size}", gbm, size)
        case "heston":
            return Model(f"heston {PUT} v0=0.05 kappa=1.5 theta=0.06 xi=0.7 rho=-0.6 steps={size}", heston, size)
        case "expr":
            return Model(f"expr expression={EXPRESSION}", expression, None)
        case "var":
            np.save("input", 0.2**2 * (0.7 * np.eye(size) + 0.3))
            weights = ",".join(["1"] * size)
            deviation = 0.2 * (0.7 * size + 0.3 * size**2) ** 0.5
            return Model(f"portfolio_var weights={weights} covariance=@input.npy", portfolio, deviation)
        case "mean":
            return Model("bootstrap column=@input.npy", resampled_mean, _write_column(size))
        case "median":
            return Model("bootstrap column=@input.npy statistic=median", resampled_median, np.sort(_write_column(size)))
    raise ValueError(f"unknown model `{name}`")


def _write_column(size: int) -> Any:
    column = np.random.default_rng(1).lognormal(size=size)
    np.save("input", column)
    return column
