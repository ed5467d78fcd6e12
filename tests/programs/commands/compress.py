"""Replace the tables with compressed ones."""

import gzip
from pathlib import Path

for p in sorted(Path("data").glob("*.csv")):
    p.with_suffix(".csv.gz").write_bytes(gzip.compress(p.read_bytes(), mtime=0))
    p.unlink()
