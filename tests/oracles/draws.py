"""The random variables of `monte_carlo`: Philox4x32-10 (Salmon et al. 2011) and the Box-Muller transform."""

import math

import mpmath

from oracle import ln


def philox(seed, stream, position):
    """Four 32-bit words."""
    counter = [position % 2**32, position >> 32, stream % 2**32, stream >> 32]
    key = [seed % 2**32, seed >> 32]
    for _ in range(10):
        (high0, low0), (high1, low1) = divmod(0xD2511F53 * counter[0], 2**32), divmod(0xCD9E8D57 * counter[2], 2**32)
        counter = [high1 ^ counter[1] ^ key[0], low1, high0 ^ counter[3] ^ key[1], low0]
        key = [(key[0] + 0x9E3779B9) % 2**32, (key[1] + 0xBB67AE85) % 2**32]
    return counter


# A known answer of Random123.
assert philox(0, 0, 0) == [0x6627E8D5, 0xE169C58D, 0xBC57AC4C, 0x9B00DBD8]


def block(spec, position):
    return philox(int(spec["seed"]), int(spec.get("stream", 0)), position)


def pair(spec, sample, variable):
    a, b, c, d = block(spec, 2**40 * variable + sample // 2)
    return [((word >> 12) + 0.5) / 2**52 for word in (a + 2**32 * b, c + 2**32 * d)]


def uniforms(spec, sample, count):
    return [pair(spec, sample, 2 * k)[sample % 2] for k in range(count)]


def normals(spec, sample, count):
    wave = mpmath.sinpi if sample % 2 else mpmath.cospi
    pairs = (pair(spec, sample, 2 * k + 1) for k in range(count))
    return [math.sqrt(-2 * ln(u)) * float(wave(2 * v)) for u, v in pairs]
