"""Jobs that use what the new release has removed."""

import contextlib
import subprocess
from pathlib import Path

from cluster import wait_until
from history import wait_until_cancelled
from installation import NEW, OLD
from traffic import TASK_OPTIONS

TASK = "if [ -e shared/stall ]; then touch shared/stalled; sleep 3000; fi; echo checked"


def newest_job(cluster):
    return cluster.json("job show last")["id"]


@contextlib.contextmanager
def rechecks(cluster, report):
    """A finished recheck stays readable, a running one is cancelled, and a new one is refused. Yields the running one."""
    cluster.forge(f"run {TASK_OPTIONS} -- sh -c '{TASK}'")
    recheck = [OLD, "job", "recheck", newest_job(cluster), "--allow-side-effects"]
    subprocess.run(recheck, capture_output=True, check=True, timeout=120)
    finished = newest_job(cluster)
    Path("shared/stall").touch()
    cluster.spawn("recheck", recheck)
    wait_until(Path("shared/stalled").exists, "the recheck to start")
    running = newest_job(cluster)
    yield running
    with report.checking("the rechecks"):
        wait_until_cancelled(cluster, running)
        for binary in (OLD, NEW):
            assert "recheck of" in cluster.forge(f"job show {finished}", binary=binary)
            assert cluster.forge(f"logs {finished} --task 0", binary=binary) == "checked"
        refused = subprocess.run(recheck, capture_output=True, text=True, timeout=120)
        assert refused.returncode != 0 and "--verify" in refused.stderr, refused
