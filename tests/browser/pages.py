"""Crawls the dashboard and checks each page in both themes, at desktop and phone widths."""

import re
from collections import Counter

from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import expect

VIEWS = [(1440, "light"), (390, "dark"), (1440, "dark"), (390, "light")]
# axe runs only in the first two views: contrast problems show at any width, and layout problems in any theme.
AXE_VIEWS = 2
HEIGHT = 900
# Maximum number of links to follow per page type, such as the events of the log.
LINKS_PER_TYPE_MAX = 8
FILE = re.compile(r"/(docs$|\w+\.csv|receipt|files/|ui/|jobs/\w+/(result|images|tasks/\d+/(file|logs)))")
LINKS = "[...document.querySelectorAll('[href], [src]')].map(one => one.getAttribute('href') ?? one.getAttribute('src'))"
# Expands or collapses every <details> element, so that its content is checked too.
OPEN_ALL = "isOpen => document.querySelectorAll('details').forEach(one => one.open = isOpen)"
# A table whose columns are the user's own may scroll.
OVERFLOWING_TABLES = """() => [...document.querySelectorAll('.scroll:not(.results)')].filter(one => one.scrollWidth > one.clientWidth + 1)
    .map(one => one.innerText.split('\\n')[0])"""
AXE = """axe.run({resultTypes: ['violations']}).then(({violations}) => violations.flatMap(({id, nodes}) =>
    nodes.slice(0, 3).map(({target, failureSummary}) => `${id}: ${target} ${failureSummary.replaceAll('\\n', ' ')}`)))"""


def page_type(link):
    """Returns the page type of a link: its URL without IDs and list filters."""
    path, _, query = link.partition("?")
    kept = [part if part.startswith("variant=") else part.split("=")[0] for part in query.split("&")]
    kept = [part for part in kept if part.startswith(("variant", "at", "from"))]
    return re.sub(r"\d+|blake3:\w+", "#", path) + "?" + "&".join(kept)


class Monitor:
    """Collects failures, including script errors and requests to other hosts."""

    def __init__(self, context, hub):
        self.failures = []
        self.other_origins = []
        context.on("request", lambda request: self.check(
            request.url.startswith((*hub.urls.values(), *self.other_origins, "data:", "blob:")), f"{request.frame.url} sent a request to another host: {request.url}"))
        context.on("weberror", lambda error: self.check(False, f"{error.page.url}: {error.error}"))
        context.on("console", lambda message: self.check(
            message.type != "error" or "Failed to load resource" in message.text, f"{message.page.url}: {message.text}"))

    def check(self, condition, failure):
        if not condition and failure not in self.failures:
            self.failures.append(failure)


def log_in(page, url, key, project=None):
    page.goto(url)
    page.get_by_label("API key").fill(key)
    page.get_by_role("button", name="Log in").click()
    expect(page.get_by_role("navigation", name="Main")).to_be_visible()
    if project:
        page.locator(".menu summary").first.click()
        page.get_by_label("Project").select_option(project)
        page.get_by_role("button", name="Switch project").click()


def inspect(page, monitor, name, screenshots):
    """Checks the layout and accessibility of the current page in every view."""
    page.evaluate(AXE_SCRIPT)
    for number, (width, theme) in enumerate(VIEWS):
        page.set_viewport_size({"width": width, "height": HEIGHT})
        page.emulate_media(color_scheme=theme)
        if screenshots:
            page.screenshot(path=screenshots / f"{name}-{width}-{theme}.png", full_page=True)
        elif number >= AXE_VIEWS:
            break
        for table in page.evaluate(OVERFLOWING_TABLES):
            monitor.check(False, f"{name}, {width} px: table overflows: {table}")
        page.evaluate(OPEN_ALL, True)
        wide = page.evaluate("document.documentElement.scrollWidth")
        monitor.check(wide <= width, f"{name}: {wide} px wide in a {width} px viewport")
        for violation in page.evaluate(AXE) if number < AXE_VIEWS else []:
            monitor.check(False, f"{name}, {width} px, {theme}: {violation}")
        page.evaluate(OPEN_ALL, False)


def crawl(page, hub, monitor, key, project, role, screenshots):
    """Follows all links from `/`, and inspects every job and one page of each type."""
    log_in(page, hub.url, key, project)
    jobs = [f"/jobs/{job['id']}" for job in hub.call("GET", "/v1/jobs?limit=100")["data"]]
    links, followed, kinds = ["/", "/jobs/new?kind=monte_carlo&variant=heston", *jobs], set(), Counter()
    while links:
        link = links.pop(0)
        kind = page_type(link)
        if link in followed or kinds[kind] >= LINKS_PER_TYPE_MAX and link not in jobs:
            continue
        followed.add(link)
        kinds[kind] += 1
        is_shown = (kinds[kind] == 1 or link in jobs) and not FILE.search(link)
        response = page.goto(hub.url + link) if is_shown else page.context.request.get(hub.url + link)
        # A step back in time can lead to a moment before the page's job or agent existed.
        is_too_early = response.status == 404 and re.search(r"/[a-z]\d+\?at=\d{4}-", link)
        monitor.check(response.ok or is_too_early, f"{link} returned {response.status}")
        if not response.ok or not is_shown:
            continue
        found = page.evaluate(LINKS)
        monitor.check(all(one.startswith(("/", "#")) for one in found), f"{link} links to another site: {found}")
        links += [one.split("#")[0] for one in found if one.startswith("/")]
        inspect(page, monitor, re.sub(r"\W+", "-", role + link).strip("-")[:80], screenshots)
    print(f"{role}: followed {len(followed)} links to {len(kinds)} page types", flush=True)


def auth(page, hub, monitor, screenshots):
    """Checks login links, the login form, and the 403 and 404 pages."""
    monitor.other_origins.append(hub.login_origin)
    page.goto(hub.login_link)
    monitor.check(not page.context.cookies("http://127.0.0.1:1"), "a cookie reaches other local ports")
    expect(page.get_by_role("navigation", name="Main")).to_be_visible()
    for name, path in [("not_found", "/jobs/j1"), ("no-such-page", "/nothing")]:
        page.goto(hub.login_origin + path)
        inspect(page, monitor, name, screenshots)
    page.context.clear_cookies()
    page.goto(hub.login_link)
    expect(page.get_by_role("alert")).to_contain_text("already been used")
    inspect(page, monitor, "login", screenshots)
    page.goto(hub.url + "/jobs?state=failed")
    log_in(page, page.url, hub.client_key)
    monitor.check(page.url.endswith("/jobs?state=failed"), f"login redirected to {page.url}")
    page.goto(hub.url + "/cluster")
    inspect(page, monitor, "forbidden", screenshots)
