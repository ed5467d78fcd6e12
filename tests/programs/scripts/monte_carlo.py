"""Estimate pi."""

import math
import random

import forge_hub

hub = forge_hub.Client()


def hits(seed):
    r = random.Random(seed)
    return sum(math.hypot(r.random(), r.random()) < 1 for _ in range(5000))


assert abs(sum(hub.map(hits, range(4))) / 5000 - math.pi) < 0.1
