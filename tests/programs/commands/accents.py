"""Use a name outside ASCII."""

from pathlib import Path

Path("results/Zürich °C.txt").write_text("6 ± 2", encoding="utf-8")
