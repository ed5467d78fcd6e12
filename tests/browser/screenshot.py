"""Renews the README's screenshot of the dashboard.

Usage: PYTHONPATH=tests/harness python tests/browser/screenshot.py, with the packages of requirements.txt.
"""

import shutil

from cluster import ROOT
from hub import Hub
from playwright.sync_api import sync_playwright

STUDY = (
    "run --name epidemic -o id --detach --each r0=1.5,2.5,4,8 --each vaccinated=0..0.9..0.05 --input epidemic.py"
    " -- python3 epidemic.py {r0} {vaccinated}"
)


def photograph(hub):
    job = hub.forge(STUDY, cwd=ROOT / "hub/examples")
    assert hub.wait(job) == "succeeded"
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1280, "height": 1178}, device_scale_factor=1.5)
        page.goto(hub.login_link)
        page.goto(f"{hub.login_origin}/jobs/{job}")
        for label, column in {"Y axis": "attack_rate", "X axis": "vaccinated", "Series": "r0"}.items():
            page.get_by_role("combobox", name=label).select_option(label=column)
        page.get_by_role("button", name="Update plot").click()
        page.wait_for_url(lambda url: "attack_rate" in url)
        page.goto(page.url.partition("#")[0])
        page.screenshot(path=ROOT / "hub/docs/images/dashboard.png")


if __name__ == "__main__":
    with Hub() as started:
        started.start()
        photograph(started)
