"""Build addresses."""

import forge_hub

hub = forge_hub.Client()

BASE = "https://example.org/data/"
assert hub.map(lambda s: BASE + s, ["north.csv"]) == [BASE + "north.csv"]
