"""Change a global between maps."""

import forge_hub

hub = forge_hub.Client()

PARAMS = {"rate": 1}


def grow(x):
    return x * PARAMS["rate"]


for rate in [2, 3]:
    PARAMS["rate"] = rate
    assert hub.map(grow, [1, 2]) == [rate, 2 * rate]
