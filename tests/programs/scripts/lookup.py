"""Cache in a global dictionary."""

import math

import forge_hub

hub = forge_hub.Client()

CACHE = {}


def root(n):
    if n not in CACHE:
        CACHE[n] = math.sqrt(n)
    return CACHE[n]


assert hub.map(root, [4, 9, 4]) == [2, 3, 2]
