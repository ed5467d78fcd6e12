"""Replace a result atomically."""

import os
import tempfile

with tempfile.NamedTemporaryFile("w", dir="results", delete=False) as f:
    f.write("6.1\n")
os.replace(f.name, "results/north.txt")
