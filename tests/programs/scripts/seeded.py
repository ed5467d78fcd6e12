"""Seed the global generator in each call."""

import forge_hub
import numpy as np

hub = forge_hub.Client()


def walk(seed):
    np.random.seed(seed)
    return np.random.randn(50).sum()


assert hub.map(walk, [1, 2]) == [walk(1), walk(2)]
