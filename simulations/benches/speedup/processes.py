"""Runs commands, and reads the CPU time and memory of processes."""

import contextlib
import mmap
import os
import re
import shutil
import subprocess
import time
from dataclasses import dataclass
from glob import glob
from pathlib import Path

FORGE = os.path.abspath(shutil.which(os.environ.get("FORGE", "forge")) or "forge")
PORT = int(os.environ.get("PORT", 27400))


@dataclass(frozen=True)
class Usage:
    cpu_s: float = 0
    peak_mb: float = 0

    def __add__(self, other: "Usage") -> "Usage":
        return Usage(self.cpu_s + other.cpu_s, self.peak_mb + other.peak_mb)


def words(line: str) -> list[str]:
    """Splits a command line, in which `forge` stands for the binary under test."""
    return [FORGE if word == "forge" else word for word in line.split()]


def run(line: str) -> str:
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run(words(line), capture_output=True, text=True)
    assert done.returncode == 0, (line, done.stderr)
    return done.stdout


def has_exited(pid: int) -> bool:
    """Returns whether a child has exited. It is not reaped, so its CPU time can still be read."""
    return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def usage(pid: int) -> Usage:
    """Returns the CPU time of a process and all its descendants, and the peak memory of those that are running."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
        status = Path(f"/proc/{pid}/status").read_text()
        # Python lacks clock_getcpuclockid(3), which returns this ID on Linux.
        own_s = time.clock_gettime(~pid << 3 | 2)
    except OSError:
        return Usage()
    fields_after_name = stat.rsplit(")", 1)[1].split()
    reaped_ticks = int(fields_after_name[13]) + int(fields_after_name[14])
    peak = re.search(r"VmHWM:\s*(\d+)", status)
    total = Usage(own_s + reaped_ticks / os.sysconf("SC_CLK_TCK"), int(peak[1]) / 1e3 if peak else 0)
    for path in glob(f"/proc/{pid}/task/*/children"):
        with contextlib.suppress(OSError):  # The thread may have ended.
            for child in Path(path).read_text().split():
                total += usage(int(child))
    return total


def warm_memory() -> None:
    """Touches as much memory as work on the files in the current folder may need, and frees it again.

    A virtual machine may return free memory to its host within seconds. Whoever touches it next then pays up to 50
    times the usual time, which would decide the comparison.
    """
    free_bytes = os.sysconf("SC_AVPHYS_PAGES") * mmap.PAGESIZE
    input_bytes = sum(path.stat().st_size for path in Path().iterdir() if path.is_file())
    with mmap.mmap(-1, min(free_bytes // 4 * 3, 4 * input_bytes + 2**30), flags=mmap.MAP_PRIVATE) as memory:
        memory.madvise(mmap.MADV_HUGEPAGE)
        for offset in range(0, len(memory), mmap.PAGESIZE):
            memory[offset] = 1
