"""The QuantLib example, against the Black-Scholes formula."""

from __future__ import annotations

import math
import os
import subprocess
import sys
from pathlib import Path
from statistics import NormalDist

import pytest

pytest.importorskip("QuantLib")


def test_example_matches_black_scholes() -> None:
    package = Path(__file__).parents[1]
    command = [sys.executable, package.parent / "examples/quantlib_book.py"]
    output = subprocess.check_output(command, env={**os.environ, "PYTHONPATH": str(package)}, text=True)
    prices = {(style, int(strike)): float(value) for style, strike, value in map(str.split, output.splitlines())}
    for strike in (90, 100, 110):
        d1 = (math.log(100 / strike) + 0.05 + 0.02) / 0.2
        exact = strike * math.exp(-0.05) * NormalDist().cdf(0.2 - d1) - 100 * NormalDist().cdf(-d1)
        assert prices["european", strike] == pytest.approx(exact, abs=1e-3)
        # Early exercise is worth something, but at most the interest on the strike.
        assert exact + 0.1 < prices["american", strike] < exact + strike * (1 - math.exp(-0.05))
