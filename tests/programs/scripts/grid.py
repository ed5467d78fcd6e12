"""Search a grid."""

import itertools
import math

import forge_hub

hub = forge_hub.Client()

grid = list(itertools.product(range(3), repeat=2))
loss = hub.map(lambda p: math.dist(p, (1, 2)), grid)
assert grid[loss.index(0)] == (1, 2)
