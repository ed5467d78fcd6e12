"""Summarise a frame's groups."""

import forge_hub
import pandas as pd

hub = forge_hub.Client()

df = pd.DataFrame({"site": list("aab"), "t": [1, 3, 5]})
assert dict(hub.map(lambda g: (g[0], g[1].t.mean()), list(df.groupby("site")))) == {
    "a": 2,
    "b": 5,
}
