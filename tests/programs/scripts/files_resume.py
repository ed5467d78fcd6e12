"""Skip existing results."""

from pathlib import Path

import forge_hub
import helpers

hub = forge_hub.Client()


def ensure(site):
    p = Path(f"results/{site}.txt")
    if p.exists():
        return False
    p.write_text(str(helpers.mean(helpers.temps(site))))
    return True


assert hub.options(workdir=".").map(ensure, ["north", "south"]) == [False, True]
assert Path("results/south.txt").read_text() == "16.0"
