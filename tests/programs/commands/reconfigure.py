"""Update the configuration."""

import json
from pathlib import Path

p = Path("config.json")
p.write_text(json.dumps(json.loads(p.read_text()) | {"scale": 3}))
