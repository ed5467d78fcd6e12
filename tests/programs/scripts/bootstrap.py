"""Resample a global array."""

import forge_hub
import numpy as np

hub = forge_hub.Client()

DATA = np.arange(1000.0)


def draw(seed):
    return np.random.default_rng(seed).choice(DATA, 100).mean()


seeds = np.random.SeedSequence(1).spawn(3)
assert hub.map(draw, seeds) == [draw(s) for s in seeds]
