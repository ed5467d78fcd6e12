"""Edit the headers in place."""

import fileinput
import glob

with fileinput.input(glob.glob("data/*.csv"), inplace=True) as lines:
    for line in lines:
        print(line.replace("temp", "celsius"), end="")
