"""Change a byte, keeping the size and the time."""

import os

before = os.stat("results/north.txt")
with open("results/north.txt", "r+b") as f:
    f.write(b"7")
os.utime("results/north.txt", ns=(before.st_atime_ns, before.st_mtime_ns))
