"""List the tables."""

import glob
from pathlib import Path

Path("tables.txt").write_text("\n".join(sorted(glob.glob("**/*.csv", recursive=True))))
