"""Archive a result and leave a link in its place."""

import os

os.rename("results/north.txt", "results/old/north.txt")
os.symlink("old/north.txt", "results/north.txt")
