"""Use a global constant."""

import forge_hub

hub = forge_hub.Client()

G = 9.81
assert hub.map(lambda m: m * G, [1, 2]) == [G, 2 * G]
