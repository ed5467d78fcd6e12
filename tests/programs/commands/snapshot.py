"""Copy the results."""

import shutil

shutil.copytree("results", "snapshots/first")
