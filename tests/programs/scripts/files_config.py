"""Read settings in calls."""

from pathlib import Path

import forge_hub

hub = forge_hub.Client()

assert hub.options(workdir=".").map(
    lambda p: Path(p).read_text()[0], ["config.json", ".analysisrc"]
) == ["{", "T"]
