"""Use keys that are also names of folders."""

import forge_hub

hub = forge_hub.Client()


def record(x):
    return {"data": x, "results": x * 2, "unit": "m/s"}


assert hub.map(record, [1]) == [record(1)]
