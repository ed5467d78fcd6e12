"""`forge demo --keep` and `--break`. The README's example covers the story itself."""

from __future__ import annotations

import os
import re
import shutil
import signal
import urllib.request
from pathlib import Path

import pytest
from cluster import WAIT_SECONDS_MAX, Cluster

SMALL = "--samples 20000000"


def test_kept_cluster_has_a_job_of_each_kind_and_ends_with_its_terminal() -> None:
    with Cluster() as user:
        kept = user.serve("demo", f"demo --keep {SMALL}")
        assert abs(kept["price"] - kept["black_scholes"]) < 4 * kept["stderr"]
        environment = Path(kept["environment"])
        assert environment.stat().st_mode & 0o077 == 0, "the file has an API key"

        jobs = user.sh(f"source {environment}; forge jobs --state succeeded -o csv")
        kinds = {"monte_carlo", "blas", "climate_pca", "cat_model"} | ({"ffmpeg"} if shutil.which("ffmpeg") else set())
        assert kinds <= set(re.findall(r"\w+", jobs))

        entry = kept["dashboard"]
        cookie = {"Cookie": "forge-gateway=" + entry.rpartition("/")[2]}
        with urllib.request.urlopen(urllib.request.Request(entry.partition("open/")[0], headers=cookie)) as reply:
            page = reply.read().decode()
        for shown in ("Tolerates 1 failure", "eu-west", "ap-south", "university", "hurricane losses"):
            assert shown in page

        demo = user.processes["demo"]
        demo.send_signal(signal.SIGHUP)
        assert demo.wait(WAIT_SECONDS_MAX) == 0
        assert not environment.exists()
        with pytest.raises(ProcessLookupError):
            os.killpg(demo.pid, 0)


def test_forged_payment_is_reported_in_a_sentence() -> None:
    with Cluster() as user:
        last = user.forge(f"demo {SMALL} --break credit --data {user.folder}/demo", code=9).splitlines()[-1]
        sentence = r"the rules derive `credit.accrued` with `rate.num` = (\d+), but the log has (\d+)"
        found = re.fullmatch(rf"FAIL demo audit: the log is invalid at event \d+: {sentence}", last)
        assert found, last
        assert int(found[2]) == 2 * int(found[1])
