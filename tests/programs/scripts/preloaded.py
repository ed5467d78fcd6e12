"""Read here and compute there."""

import forge_hub
import pandas as pd

hub = forge_hub.Client()

PATH = "data/north.csv"
df = pd.read_csv(PATH)
assert hub.map(lambda c: df[c].sum(), ["day", "temp"]) == [6, 18]
