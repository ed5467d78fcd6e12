"""Helpers for the other scripts: random numbers, correctly rounded functions and file output."""

import math
import pathlib
import struct
import sys

import mpmath
import numpy

mpmath.mp.prec = 200
DATA = pathlib.Path(__file__).parent / "data"


def bits(x):
    return f"{struct.unpack('<Q', struct.pack('<d', x))[0]:016x}"


def from_bits(text):
    return struct.unpack("<d", struct.pack("<Q", int(text, 16)))[0]


def exp(x):
    """Correctly rounded, for results in the normal range."""
    if math.isinf(x):
        return math.inf if x > 0 else 0.0
    return float(mpmath.exp(mpmath.mpf(x)))


def ln(x):
    """Correctly rounded."""
    return float(mpmath.log(mpmath.mpf(x)))


def function(name):
    """Evaluates an mpmath function, correctly rounded. Arguments must be finite and results in the normal range."""

    def rounded(*arguments):
        return float(getattr(mpmath, name)(*(mpmath.mpf(x) for x in arguments)))

    return rounded


sin, cos, tanh, power = (function(name) for name in ("sin", "cos", "tanh", "power"))


def words(seed, stream, sample, count):
    """Random words for test inputs."""
    # A plain list of large and small integers would be converted to floats.
    key = numpy.array([seed, stream], dtype=numpy.uint64)
    counter = numpy.array([0, sample, 0, 0], dtype=numpy.uint64)
    generator = numpy.random.Philox(key=key, counter=counter)
    return [int(w) for w in generator.random_raw(count)]


def uniform(word):
    u = ((word >> 11) + 0.5) * 2.0**-53
    return u if u < 1.0 else 1.0 - 2.0**-53


def rounded(value):
    """Rounds every float to 12 digits, since elementary functions differ across platforms in the last few."""
    if isinstance(value, float):
        return float(f"{value:.12g}")
    if isinstance(value, dict):
        return {key: rounded(item) for key, item in value.items()}
    return [rounded(item) for item in value] if isinstance(value, list) else value


def publish(name, text):
    """Writes the file, or with --check compares it with the committed one."""
    path = DATA / name
    if "--check" in sys.argv:
        if path.read_text() != text:
            sys.exit(f"{name}: the committed numbers differ from the recomputed ones")
        print(f"{name}: equal")
    else:
        path.write_text(text)
        print(f"{name}: {len(text)} bytes")
