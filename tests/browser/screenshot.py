"""Renews the README's picture of the dashboard, which shows the cluster of `forge demo --keep` at work.

Usage: PYTHONPATH=tests/harness python tests/browser/screenshot.py [MINUTES], with the packages of requirements.txt.
The cluster runs jobs for MINUTES first (default: 10), so that its throughput chart has something to show.
"""

import shutil
import sys
import time

from cluster import ROOT, Cluster
from playwright.sync_api import sync_playwright

#: Each shard takes about a tenth of a second.
JOB = "forge submit monte_carlo model=pi samples={samples} seed={seed} --name 'pi, seed {seed}' --shard-cells 4000000"


def keep_busy(user, environment, minutes):
    """Runs one job after another, with pauses, and then leaves two large ones running."""
    submit = f"source {environment}; {JOB}"
    end = time.monotonic() + 60 * minutes
    seed = 0
    while time.monotonic() < end:
        seed += 1
        user.sh(submit.format(samples=(1 + seed % 5) * 10**8, seed=seed))
        time.sleep(seed % 20)
    for large_seed in (seed + 1, seed + 2):
        user.sh(submit.format(samples=4 * 10**9, seed=large_seed) + " --detach")
    time.sleep(5)


def photograph(link):
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1280, "height": 900}, device_scale_factor=1.5)
        page.goto(link)
        # The picture ends where the jobs of the selected project begin.
        bottom = page.locator("#project").bounding_box()["y"] - 1
        clip = {"x": 0, "y": 0, "width": 1280, "height": bottom}
        page.screenshot(path=ROOT / "hub/docs/images/dashboard.png", full_page=True, clip=clip)


if __name__ == "__main__":
    with Cluster() as user:
        kept = user.serve("demo", "demo --keep")
        keep_busy(user, kept["environment"], float(sys.argv[1]) if len(sys.argv) > 1 else 10)
        photograph(kept["dashboard"])
        user.stop("demo")
