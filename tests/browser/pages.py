"""Every page that links lead to, in both themes and on large and small screens."""

import re
from collections import Counter

from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import expect

VIEWS = [(1440, "light"), (390, "dark"), (1440, "dark"), (390, "light")]
# axe checks the first ones: faults of colours show at any width, and those of the layout in any theme.
VIEWS_OF_AXE = 2
HEIGHT = 900
# Links to pages of the same kind, such as all events of the log, that are followed.
SAME_KIND_MAX = 8
FILE = re.compile(r"/(jobs\.csv|files/|ui/|jobs/\w+/(result|images))")
LINKS = "[...document.querySelectorAll('[href], [src]')].map(one => one.getAttribute('href') ?? one.getAttribute('src'))"
# Everything that can be opened is checked as well.
OPEN_ALL = "isOpen => document.querySelectorAll('details').forEach(one => one.open = isOpen)"
CUT_TABLES = """() => [...document.querySelectorAll('.scroll')].filter(one => one.scrollWidth > one.clientWidth + 1)
    .map(one => one.innerText.split('\\n')[0])"""
AXE = """axe.run({resultTypes: ['violations']}).then(({violations}) => violations.flatMap(({id, nodes}) =>
    nodes.slice(0, 3).map(({target, failureSummary}) => `${id}: ${target} ${failureSummary.replaceAll('\\n', ' ')}`)))"""


def kind_of(link):
    """What links to pages of the same kind have in common: not the ids, and not the filters of a list."""
    path, _, query = link.partition("?")
    kept = [part if part.startswith("variant=") else part.split("=")[0] for part in query.split("&")]
    kept = [part for part in kept if part.startswith(("variant", "at", "from"))]
    return re.sub(r"\d+|blake3:\w+", "#", path) + "?" + "&".join(kept)


class Watch:
    """Notes whatever a browser's pages do that they must not."""

    def __init__(self, context, hub):
        self.faults = []
        context.on("request", lambda request: self.must(
            request.url.startswith((*hub.urls, "data:", "blob:")), f"{request.frame.url} asked another host: {request.url}"))
        context.on("weberror", lambda error: self.must(False, f"{error.page.url}: {error.error}"))
        context.on("console", lambda message: self.must(
            message.type != "error" or "Failed to load resource" in message.text, f"{message.page.url}: {message.text}"))

    def must(self, holds, fault):
        if not holds and fault not in self.faults:
            self.faults.append(fault)


def log_in(page, url, key, project=None):
    page.goto(url)
    page.get_by_label("API key").fill(key)
    page.get_by_role("button", name="Log in").click()
    expect(page.get_by_role("navigation", name="Main")).to_be_visible()
    if project:
        page.locator(".menu summary").first.click()
        page.get_by_label("Project").select_option(project)
        page.get_by_role("button", name="Show this project").click()


def look(page, watch, name, pictures):
    """Checks the page that is open, in every view."""
    page.evaluate(AXE_SCRIPT)
    for number, (width, theme) in enumerate(VIEWS):
        page.set_viewport_size({"width": width, "height": HEIGHT})
        page.emulate_media(color_scheme=theme)
        if pictures:
            page.screenshot(path=pictures / f"{name}-{width}-{theme}.png", full_page=True)
        elif number >= VIEWS_OF_AXE:
            break
        for table in page.evaluate(CUT_TABLES):
            watch.must(False, f"{name}, {width} px: a table is cut: {table}")
        page.evaluate(OPEN_ALL, True)
        wide = page.evaluate("document.documentElement.scrollWidth")
        watch.must(wide <= width, f"{name}: {wide} px wide on a screen of {width} px")
        for violation in page.evaluate(AXE) if number < VIEWS_OF_AXE else []:
            watch.must(False, f"{name}, {width} px, {theme}: {violation}")
        page.evaluate(OPEN_ALL, False)


def crawl(page, hub, watch, key, project, who, pictures):
    """Follows all links from `/`, and looks at one page of each kind and at every job."""
    log_in(page, hub.urls[0], key, project)
    jobs = [f"/jobs/{job['id']}" for job in hub.call("GET", "/v1/jobs?limit=100")["data"]]
    links, followed, kinds = ["/", *jobs], set(), Counter()
    while links:
        link = links.pop(0)
        kind = kind_of(link)
        if link in followed or kinds[kind] >= SAME_KIND_MAX and link not in jobs:
            continue
        followed.add(link)
        kinds[kind] += 1
        is_shown = (kinds[kind] == 1 or link in jobs) and not FILE.search(link)
        answer = page.goto(hub.urls[0] + link) if is_shown else page.context.request.get(hub.urls[0] + link)
        watch.must(answer.ok, f"{link} answers {answer.status}")
        if not answer.ok or not is_shown:
            continue
        found = page.evaluate(LINKS)
        watch.must(all(one.startswith(("/", "#")) for one in found), f"{link} leads elsewhere: {found}")
        links += [one.split("#")[0] for one in found if one.startswith("/")]
        look(page, watch, re.sub(r"\W+", "-", who + link).strip("-")[:80], pictures)
    print(f"{who}: {len(followed)} links followed, pages of {len(kinds)} kinds seen", flush=True)


def doors(page, hub, watch, pictures):
    """Pages for people who are not logged in, or who ask for what they cannot have."""
    page.goto(hub.login_link)
    expect(page.get_by_role("navigation", name="Main")).to_be_visible()
    for name, path in [("not-found", "/jobs/j1"), ("no-such-page", "/nothing")]:
        page.goto(hub.urls[0] + path)
        look(page, watch, name, pictures)
    page.context.clear_cookies()
    page.goto(hub.login_link)
    expect(page.get_by_role("alert")).to_contain_text("used already")
    look(page, watch, "login", pictures)
    page.goto(hub.urls[0] + "/jobs?state=failed")
    log_in(page, page.url, hub.client_key)
    watch.must(page.url.endswith("/jobs?state=failed"), f"the login leads to {page.url}")
    page.goto(hub.urls[0] + "/cluster")
    look(page, watch, "forbidden", pictures)
