"""Expressions, integrals, Heston, portfolios and the bootstrap, computed sample by sample in pure Python.

Each expression is written twice: in the spec's expression language, and in Python.
"""

import json
import math

import numpy

import draws
from oracle import bits, cos, exp, ln, power, publish, sin, tanh
from sums import statistics

SAMPLES = 97


def mirrored(spec, value, *parts):
    """The sample's value, or the average of its antithetic pair."""
    there = value(*(draw for _, draw in parts))
    if not spec.get("antithetic", False):
        return there
    back = value(*([1.0 - x if kind == "u" else -x for x in draw] for kind, draw in parts))
    return (there + back) / 2


def formula(spec, index, value, uniforms, normals):
    return mirrored(spec, value, ("u", draws.uniforms(spec, index, uniforms)), ("z", draws.normals(spec, index, normals)))


def integral(spec, index, value):
    lower, upper = spec["params"]["lower"], spec["params"]["upper"]
    volume = 1.0
    for low, high in zip(lower, upper):
        volume = volume * (high - low)

    def at(u):
        return volume * value([low + (high - low) * x for low, high, x in zip(lower, upper, u)])

    return mirrored(spec, at, ("u", draws.uniforms(spec, index, len(lower))))


def heston(spec, index):
    """Andersen (2008), sections 3.2.4, 4.2 and 4.3, in the paper's notation."""
    p = spec["params"]
    kappa, theta, xi, rho, dt = p["kappa"], p["theta"], p["xi"], p["rho"], p["maturity"] / p["steps"]
    k1, k2 = (dt / 2 * (kappa * rho / xi - 0.5) + sign * rho / xi for sign in (-1, 1))
    k3 = k4 = dt / 2 * (1 - rho * rho)
    big_a, e = k2 + k4 / 2, exp(-kappa * dt)

    def value(u, z):
        x, v = 0.0, p["v0"]
        for i in range(p["steps"]):
            m = theta + (v - theta) * e
            psi = (v * xi * xi * e / kappa * (1 - e) + theta * xi * xi / (2 * kappa) * (1 - e) * (1 - e)) / (m * m)
            if psi <= 1.5:
                b2 = 2 / psi - 1 + math.sqrt(2 / psi) * math.sqrt(2 / psi - 1)
                a = m / (1 + b2)
                after = a * (math.sqrt(b2) + z[2 * i]) * (math.sqrt(b2) + z[2 * i])
                k0 = -big_a * b2 * a / (1 - 2 * big_a * a) + ln(1 - 2 * big_a * a) / 2
            else:
                mass = (psi - 1) / (psi + 1)
                beta, big_u = (1 - mass) / m, 1 - u[i]
                after = 0.0 if big_u <= mass else ln((1 - mass) / (1 - big_u)) / beta
                k0 = -ln(mass + beta * (1 - mass) / (beta - big_a))
            k0 -= (k1 + k3 / 2) * v
            x += (p["rate"] - p["dividend_yield"]) * dt + k0 + k1 * v + k2 * after + math.sqrt(k3 * v + k4 * after) * z[2 * i + 1]
            v = after
        price = p["spot"] * exp(x)
        gain = max(price - p["strike"], 0.0) if p["option"] == "call" else max(p["strike"] - price, 0.0)
        return exp(-p["rate"] * p["maturity"]) * gain

    return mirrored(spec, value, ("u", draws.uniforms(spec, index, p["steps"])), ("z", draws.normals(spec, index, 2 * p["steps"])))


def portfolio(spec, index):
    p = spec["params"]
    w = p["weights"]
    variance = math.fsum(w[i] * entry * w[j] for i, row in enumerate(p["covariance"]) for j, entry in enumerate(row))
    return math.fsum(a * b for a, b in zip(w, p["mean"])) + math.sqrt(variance) * draws.normals(spec, index, 1)[0]


def bootstrap(spec, index, column):
    """Lemire's method: the high half of word times n, unless the low half is below 2^32 mod n."""
    n = len(column)
    products = [word * n for j in range(n) for word in draws.block(spec, 2**24 * index + j)]
    indices = [product >> 32 for product in products if product % 2**32 >= 2**32 % n][:n]
    if spec["params"]["statistic"] == "median":
        return float(numpy.median(numpy.sort(column)[indices]))
    return math.fsum(column[i] for i in indices) / n


def market(**more):
    base = {"spot": 100, "strike": 95, "rate": 0.03, "dividend_yield": 0.01, "maturity": 0.5, "option": "call"}
    return base | {"steps": 3, "v0": 0.04, "kappa": 1.5, "theta": 0.06, "xi": 0.9, "rho": -0.6} | more


def five(x):
    """x^5 as documented: right-to-left binary exponentiation."""
    square = x * x
    return 1.0 * x * (square * square)


EXPRESSIONS = [
    ("u0", {}, 1, 0, lambda u, z: u[0]),
    ("z1 + u2", {}, 3, 2, lambda u, z: z[1] + u[2]),
    (
        "max(s*exp((r - 0.5*v^2)*t + v*sqrt(t)*z0) - k, 0)",
        {"s": 100, "r": 0.05, "v": 0.2, "t": 2, "k": 104.5},
        0,
        1,
        lambda u, z: max(100 * exp((0.05 - 0.5 * (0.2 * 0.2)) * 2 + 0.2 * math.sqrt(2) * z[0]) - 104.5, 0.0),
    ),
    (
        "if(u0 < 0.3 || u1 >= 0.5 && u0 != u1, sin(7*u0) - cos(u1/3), tanh(-u0^2))",
        {},
        2,
        0,
        lambda u, z: sin(7 * u[0]) - cos(u[1] / 3) if u[0] < 0.3 or u[1] >= 0.5 else tanh(-(u[0] * u[0])),
    ),
    ("-u5^5 / (1 + u5)^-2", {}, 6, 0, lambda u, z: -five(u[5]) / (1 / ((1 + u[5]) * (1 + u[5])))),
    ("abs(z0)^1.5 + pow(u0, z2)", {}, 1, 3, lambda u, z: power(abs(z[0]), 1.5) + power(u[0], z[2])),
    ("-alpha*ln(u0) + min(u0, 0.25)", {"alpha": 1.75}, 1, 0, lambda u, z: -1.75 * ln(u[0]) + min(u[0], 0.25)),
]

INTEGRALS = [
    ("x0^2 * x1", [0, -1], [2, 3], lambda x: (x[0] * x[0]) * x[1]),
    ("exp(-(x0*x0 + x1*x1 + x2*x2))", [-1, -0.5, 0], [1, 2, 0.7], lambda x: exp(-(x[0] * x[0] + x[1] * x[1] + x[2] * x[2]))),
    ("if(x0 + x4 > 1, x2, 0)", [0.1] * 5, [0.9] * 5, lambda x: x[2] if x[0] + x[4] > 1 else 0.0),
]

HESTONS = [market(), market(steps=6, xi=0.2, rho=0.3, option="put"), market(steps=1, rho=-1, v0=0, strike=100)]

COVARIANCE = [[0.04, 0.012, -0.02], [0.012, 0.09, 0.003], [-0.02, 0.003, 0.0625]]
PORTFOLIOS = [
    {"weights": [1000], "mean": [0.001], "covariance": [[0.0004]]},
    {"weights": [100, -250.5, 75], "mean": [0.01, -0.003, 0], "covariance": COVARIANCE},
    {"weights": [2, 3, 4], "mean": [0, 1, 0], "covariance": [[0.09, 0, 0.09], [0, 0, 0], [0.09, 0, 0.09]]},
]

generator = numpy.random.Generator(numpy.random.Philox(20261123))
COLUMNS = [
    ("mean", [1.5]),
    ("mean", [float(x) for x in generator.normal(size=23)]),
    ("median", [float(x) for x in generator.lognormal(size=9)]),
    ("median", [float(x) for x in generator.standard_cauchy(size=12)]),
]

rows = []


def row(spec, value, **more):
    spec = spec | {"samples": SAMPLES, "outputs": ["mean", "variance", "stderr", "quantiles"], "quantiles": [0.6, 0.95], "exact_tail": True}
    values = [value(spec, i) for i in range(SAMPLES)]
    mean, variance, stderr = statistics(values)
    expected = {
        "values": " ".join(bits(v) for v in values),
        "mean": bits(mean),
        "variance": bits(variance),
        "stderr": bits(stderr),
        "min": bits(min(values)),
        "max": bits(max(values)),
        "quantiles": [bits(float(numpy.quantile(values, q, method="lower"))) for q in spec["quantiles"]],
    }
    rows.append(json.dumps({"spec": spec, "expected": expected} | more))


def seeded(model, params, seed, antithetic):
    return {"model": model, "params": params, "seed": seed, "stream": 7 * seed, "antithetic": antithetic}



def main():
    for antithetic in (False, True):
        for seed, (text, constants, uniforms, normals, value) in enumerate(EXPRESSIONS):
            spec = seeded("expr", {"expression": text, "constants": constants}, seed, antithetic)
            row(spec, lambda spec, i: formula(spec, i, value, uniforms, normals))
        for seed, (text, lower, upper, value) in enumerate(INTEGRALS):
            spec = seeded("integral", {"expression": text, "lower": lower, "upper": upper}, seed, antithetic)
            row(spec, lambda spec, i: integral(spec, i, value))
        for seed, params in enumerate(HESTONS):
            row(seeded("heston", params, seed, antithetic), heston)
    for seed, params in enumerate(PORTFOLIOS):
        row(seeded("portfolio_var", params, seed, False), portfolio)
    for seed, (statistic, column) in enumerate(COLUMNS):
        spec = seeded("bootstrap", {"statistic": statistic}, seed, False)
        row(spec, lambda spec, i: bootstrap(spec, i, column), column=" ".join(bits(x) for x in column))
    publish("models.json", "[\n" + ",\n".join(rows) + "\n]\n")


if __name__ == "__main__":
    main()
