"""A study whose results depend on every file under `data`. It reads whatever it finds, so a missing file is silent."""

import hashlib
import os
import sys
import time
from pathlib import Path

#: Long enough for a fault to strike while tasks are running.
TASK_SECONDS = 2


def digest(paths):
    # A broken machine has this variable.
    fault = os.environ.get("MACHINE_FAULT")
    if fault == "fails":
        raise OSError("cannot load libfit.so")
    state = hashlib.sha256(b"flipped bit" if fault == "miscalculates" else b"")
    for path in sorted(paths):
        if path.is_file():
            state.update(f"{path}\n".encode() + path.read_bytes())
    return state.hexdigest()


def simulate(number):
    """Write a small file and a large one, and return the text of the small one."""
    result = f"{number} {digest([Path('rate'), *Path('data').rglob('*')])}\n"
    time.sleep(TASK_SECONDS)
    if Path("failing").read_text().strip() == str(number):
        raise ValueError(f"run {number} has diverged")
    Path("out").mkdir(exist_ok=True)
    Path(f"out/{number}.bin").write_bytes(hashlib.shake_256(result.encode()).digest(300_000))
    Path(f"out/{number}.txt").write_text(result)
    return result


def summarize():
    Path("summary.txt").write_text(f"{digest(Path('out').glob('*'))}\n")


if __name__ == "__main__":
    if sys.argv[1] == "summarize":
        summarize()
    else:
        simulate(int(sys.argv[1]))
