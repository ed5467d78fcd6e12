"""Parse names of files without opening them."""

import glob
from pathlib import Path

import forge_hub

hub = forge_hub.Client()

assert hub.map(lambda p: Path(p).stem, sorted(glob.glob("data/*.csv"))) == [
    "north",
    "south",
]
