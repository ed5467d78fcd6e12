"""Save an array in a temporary folder."""

import os
import tempfile

import forge_hub
import numpy as np

hub = forge_hub.Client()


def total(n):
    with tempfile.TemporaryDirectory() as d:
        p = os.path.join(d, "a.npy")
        np.save(p, np.ones(n))
        return np.load(p).sum()


assert hub.map(total, [2, 3]) == [2, 3]
