"""Read what an earlier map wrote."""

from pathlib import Path

import forge_hub

hub = forge_hub.Client()

hub.options(workdir=".").map(lambda i: Path(f"part{i}.txt").write_text(str(i)), [1, 2])
assert hub.options(workdir=".").map(
    lambda i: Path(f"part{i}.txt").read_text(), [2, 1]
) == ["2", "1"]
