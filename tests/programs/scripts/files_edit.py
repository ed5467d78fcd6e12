"""Edit one table in each call."""

from pathlib import Path

import forge_hub

hub = forge_hub.Client()

paths = sorted(Path("data").glob("*.csv"))
hub.options(workdir=".").map(lambda p: p.write_text(p.read_text().upper()), paths)
assert [p.read_text()[:3] for p in paths] == ["DAY", "DAY"]
