"""Runs the browser tests against one hub. Usage: `check.py CHROMIUM [TEST…]`."""

import os
import pathlib
import signal
import sys
import time

from playwright.sync_api import expect, sync_playwright

import forms
import integrators
import live
import pages
import roles
import team
import workflows
from fixtures import populate
from hub import Hub

SCREENSHOTS = os.environ.get("SCREENSHOTS")
# Generous, because CI machines can be slow.
TIMEOUT_MS = 30_000


def main(chromium, *selected):
    screenshots = pathlib.Path(SCREENSHOTS) if SCREENSHOTS else None
    if screenshots:
        screenshots.mkdir(parents=True, exist_ok=True)
    failures, started = [], time.monotonic()
    expect.set_options(timeout=TIMEOUT_MS)

    def run(name, test, **options):
        """Runs one test in a fresh browser context."""
        if selected and name not in selected:
            return
        at, context = time.monotonic(), browser.new_context(**options)
        page, monitor = context.new_page(), pages.Monitor(context, hub)
        try:
            test(page, monitor)
        except Exception as error:  # Continue with the other tests.
            monitor.check(False, f"{page.url}: {type(error).__name__}: {error}")
            if screenshots:
                page.screenshot(path=screenshots / f"failed-{name}.png")
        context.close()
        outcome = "FAIL" if monitor.failures else "ok"
        print(f"{outcome} {name}: {time.monotonic() - at:.0f} s", *monitor.failures, sep="\n    ", flush=True)
        failures.extend(monitor.failures)

    with Hub() as hub:
        hub.start()
        populate(hub)
        print(f"ok fixtures: {time.monotonic() - started:.0f} s", flush=True)
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=chromium)
            run("crawl-admin", lambda page, monitor: pages.crawl(page, hub, monitor, hub.admin_key, hub.project, "admin", screenshots))
            run("crawl-client", lambda page, monitor: pages.crawl(page, hub, monitor, hub.client_key, None, "client", screenshots))
            run("auth", lambda page, monitor: pages.auth(page, hub, monitor, screenshots))
            run("keyboard", lambda page, _: workflows.keyboard(page, hub))
            run("no-js", lambda page, _: workflows.without_javascript(page, hub), java_script_enabled=False)
            run("tasks-keyboard", lambda page, _: workflows.tasks_by_keyboard(page, hub))
            run("tasks-no-js", lambda page, _: workflows.tasks_without_javascript(page, hub), java_script_enabled=False)
            run("live-log", lambda page, _: workflows.live_log(page, hub))
            run("upload", lambda page, _: workflows.upload(page, hub))
            run("failed-job", lambda page, _: workflows.failed_job(page, hub))
            run("add-agent", lambda page, monitor: workflows.add_agent(page, hub, monitor, screenshots))
            run("payout-form", lambda page, _: forms.payout(page, hub))
            run("payout", lambda page, _: workflows.payout(page, hub))
            run("reference", lambda page, _: integrators.reference(page, hub, screenshots))
            run("cross-origin", lambda page, _: integrators.cross_origin(browser, hub))
            run("team", lambda page, monitor: team.first_page(page, monitor, screenshots))
            run("menu-closes", lambda page, _: live.menu_closes(page, hub))
            run("lists", lambda page, _: live.lists(page, hub))
            run("time-travel", lambda page, monitor: live.time_travel(page, hub, monitor))
            run("proxy", lambda page, monitor: live.reverse_proxy(page, hub, monitor))
            run("lost-nodes", live.lost_nodes, ignore_https_errors=True)
            run("midnight", live.midnight_and_expiry, ignore_https_errors=True)
            run("retry", lambda page, monitor: forms.retry(page, hub, monitor, screenshots))
            run("command-form", lambda page, monitor: forms.command(page, hub, monitor, screenshots))
            run("model-form", lambda page, _: forms.monte_carlo(page, hub))
            run("trails", lambda page, _: roles.trails(page, hub))
            run("failover", lambda page, _: workflows.failover(page, hub))
            # This presses every kind of button, so it comes last.
            run("roles", lambda page, monitor: roles.crawl(page, hub, monitor))
            browser.close()
    if failures:
        sys.exit(f"FAIL {len(failures)} failures in {time.monotonic() - started:.0f} s")
    print(f"OK in {time.monotonic() - started:.0f} s")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("FAIL stopped"))  # Exit through `with`, which stops the hub.
    main(*sys.argv[1:])
