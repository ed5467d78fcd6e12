"""Save an array from each call."""

import os

import forge_hub
import numpy as np

hub = forge_hub.Client()


def save(n):
    os.makedirs("results/arrays", exist_ok=True)
    np.save(f"results/arrays/{n}.npy", np.ones(n))


hub.options(workdir=".").map(save, [2, 3])
assert [np.load(f"results/arrays/{n}.npy").sum() for n in [2, 3]] == [2, 3]
