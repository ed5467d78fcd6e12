"""Record the freezing point."""

from pathlib import Path

from .units import kelvin

Path("results/freezing.txt").write_text(str(kelvin(0)))
