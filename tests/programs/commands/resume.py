"""Create results unless they exist."""

import contextlib

for site in ["north", "south"]:
    with contextlib.suppress(FileExistsError), open(f"results/{site}.txt", "x") as f:
        f.write("new\n")
