"""Write a few megabytes."""

import random
from pathlib import Path

Path("results/noise.bin").write_bytes(random.Random(1).randbytes(3_000_000))
