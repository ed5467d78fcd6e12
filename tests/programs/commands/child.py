"""Run a tool in a subfolder."""

import subprocess

with open("results/days.txt", "w") as f:
    subprocess.run(["cut", "-d,", "-f1", "north.csv"], cwd="data", stdout=f, check=True)
