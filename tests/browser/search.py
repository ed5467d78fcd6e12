"""Types the queries of questions.toml into the manual's search box, and checks the first page that each one finds.

Usage: python tests/browser/search.py [SITE], with Python 3.11 or later and the packages of requirements.txt.
Requires `chromium`. SITE defaults to target/site, which hub/packaging/site/build.sh builds.
"""

import functools
import http.server
import os
import pathlib
import shutil
import sys
import threading
import tomllib

from playwright.sync_api import sync_playwright

HERE = pathlib.Path(__file__).resolve().parent
TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", HERE.parents[1] / "target"))
ANSWERED_PERCENT_MIN = 90
# Generous, because CI machines can be slow.
TIMEOUT_MS = 60_000


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


def first_hit(page, query):
    """Returns the path of the first page that the query finds, or None."""
    box = page.locator("[data-md-component=search-query]")
    status = page.locator(".md-search-result__meta")
    # Clearing the box first keeps the previous results from being taken for this query's.
    for text, expected_status in (("", "Type to start"), (query, "matching")):
        box.fill(text)
        box.press("End")  # The theme searches when a key is released.
        status.filter(has_text=expected_status).wait_for()
    if status.inner_text().startswith("No matching"):
        return None
    return page.locator(".md-search-result__link").first.evaluate("link => link.pathname").strip("/")


def main(site=TARGET / "site"):
    if not pathlib.Path(site, "index.html").exists():
        sys.exit(f"{site} has no site; run hub/packaging/site/build.sh")
    chromium = shutil.which("chromium") or sys.exit("install chromium")
    questions = tomllib.loads((HERE / "questions.toml").read_text())["questions"]
    handler = functools.partial(QuietHandler, directory=site)
    answered = 0
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, sync_playwright() as playwright:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        page = playwright.chromium.launch(executable_path=chromium).new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.goto(f"http://127.0.0.1:{server.server_port}/")
        for question in questions:
            hit = first_hit(page, question["query"])
            if hit in question["pages"]:
                answered += 1
                print(f"ok   {question['query']}: {hit}", flush=True)
            else:
                print(f"miss {question['query']}: {hit}, expected {' or '.join(question['pages'])}", flush=True)
        server.shutdown()
    summary = f"{answered} of {len(questions)} questions are answered by the first page found"
    if 100 * answered < ANSWERED_PERCENT_MIN * len(questions):
        sys.exit(f"FAIL {summary}; {ANSWERED_PERCENT_MIN}% must be")
    print(f"OK {summary}")


if __name__ == "__main__":
    main(*sys.argv[1:])
