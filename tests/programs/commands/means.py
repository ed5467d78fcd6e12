"""Summarise with the project's module."""

import sys
from pathlib import Path

sys.path.insert(0, ".")
import helpers

Path("results/south.txt").write_text(str(helpers.mean(helpers.temps("south"))))
