"""Counts the bytes that the hub receives and sends."""

import ctypes
import re
import shutil

from .processes import PORT, run

CLONE_NEWNET = 0x40000000


def start_counting() -> bool:
    """Moves this process to a network namespace with counters, if it can. That also keeps the peers offline."""
    if not shutil.which("nft") or ctypes.CDLL(None).unshare(CLONE_NEWNET) != 0:
        return False
    rules = f"th dport {PORT} counter; th sport {PORT} counter;"
    run("ip link set lo up")
    run(f"nft table t {{ chain c {{ type filter hook input priority 0; {rules} }}; }}")
    return True


def counts() -> list[float]:
    """Returns the bytes received and sent so far."""
    return [float(count) for count in re.findall(r"bytes (\d+)", run("nft list ruleset"))]
