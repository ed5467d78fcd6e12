"""Move a result in from a temporary folder."""

import shutil
import tempfile
from pathlib import Path

with tempfile.TemporaryDirectory() as d:
    Path(d, "fit.txt").write_text("slope 2.0\n")
    shutil.move(Path(d, "fit.txt"), "results/old/fit.txt")
