"""Read without writing."""

import json
from pathlib import Path

for site in json.loads(Path("config.json").read_text())["sites"]:
    assert Path(f"data/{site}.csv").resolve().read_text().startswith("day")
