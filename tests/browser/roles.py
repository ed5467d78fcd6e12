"""Every role gets a first page and only the links and buttons that it may use, and every ID is a link."""

import re
from collections import Counter
from urllib.parse import urlencode

from fixtures import CLIENT
from pages import log_in, page_type
from playwright.sync_api import expect

LINKS_PER_TYPE_MAX = 3
# The other keys have a single scope, which leaves them no page about jobs or agents to link to.
ROLES_WITH_LINKS = ["operator", "member", "auditor", "provider", "audit:read", "jobs:read"]
# Parses a page, and returns its links, its buttons, and its text outside links, headings, code and the user's input.
READ = """html => {
    const page = new DOMParser().parseFromString(html, 'text/html');
    const links = [...page.querySelectorAll('a[href], main [src]')]
        .map(one => one.getAttribute('href') ?? one.getAttribute('src'));
    const forms = [...page.querySelectorAll('main form[method=post]')]
        .map(form => [form.getAttribute('action'), [...new FormData(form)]]);
    page.querySelectorAll('head, a, h1, pre, code, svg, select, textarea').forEach(one => one.replaceWith('…'));
    const walker = page.createTreeWalker(page.body, NodeFilter.SHOW_TEXT), texts = [];
    while (walker.nextNode()) texts.push(walker.currentNode.data);
    return {links, forms, text: texts.join(' | ')};
}"""
ID = re.compile(r"(?<![\w.-])([ja]\d+)(?:\.\d+)*(?![\w-])|\b[Ee]vent (\d[\d,]*)")


def keys(hub):
    """Returns an API key for each role, and for each scope alone."""

    def key(**fields):
        return hub.call("POST", "/v1/keys", fields, hub.admin_key)["key"]

    providers = hub.call("GET", "/v1/providers")["data"]
    scopes = ["jobs:read", "jobs:write", "blobs", "ledger:read", "audit:read", "agents:admin", "cluster:admin"]
    invitation = hub.call("POST", "/v1/invitations", {"name": "auditor", "auditor": True}, hub.admin_key)["key"]
    return {
        "operator": hub.admin_key,
        "member": hub.client_key,
        "auditor": hub.call("POST", "/v1/invitations/accept", {"secret": "a" * 64}, invitation)["key"],
        "provider": key(label="provider", provider=max(providers, key=lambda one: float(one["earned"]))["id"]),
        **{scope: key(label=scope.replace(":", "-"), project=hub.project, scopes=[scope]) for scope in scopes},
    }


def crawl(page, hub, monitor):
    """Follows each role's links, and then presses one of each of its buttons."""
    agents = {one["id"] for one in hub.call("GET", "/v1/agents")["data"]}
    buttons = {}
    for role, key in keys(hub).items():
        page.context.clear_cookies()
        log_in(page, hub.url, key)
        if page.locator("select[name=project]").count():
            page.request.post(hub.url + "/settings", form={"project": hub.project}, headers={"Origin": hub.url})
        page.goto("about:blank")
        buttons[role] = (page.context.cookies(), follow_links(page, hub, monitor, role, agents))
    # The operator comes last, because it can remove what the others act on.
    for role, (cookies, forms) in reversed(buttons.items()):
        page.context.clear_cookies()
        page.context.add_cookies(cookies)
        for action, fields in sorted(forms, key=lambda form: "/delete" in form[0]):
            headers = {"Origin": hub.url, "Content-Type": "application/x-www-form-urlencoded"}
            body = urlencode([(name, value) for name, value in fields if isinstance(value, str)])
            status = page.request.post(hub.url + action, data=body, headers=headers).status
            monitor.check(status not in (401, 403) and status < 500, f"{role}: {action} returned {status}")


def follow_links(page, hub, monitor, role, agents):
    """Checks every type of page that can be reached from the first one, and returns one form of each type."""
    links, followed, kinds, forms = [("/", "")], set(), Counter(), {}
    while links:
        link, source = links.pop(0)
        kind = page_type(link)
        is_object = re.fullmatch(r"/(jobs|agents)/[ja]\d+", link)
        if link in followed or (kinds[kind] >= LINKS_PER_TYPE_MAX and not is_object):
            continue
        followed.add(link)
        kinds[kind] += 1
        response = page.request.get(hub.url + link)
        monitor.check(response.ok, f"{role}: {link} on {source} returned {response.status}")
        if not response.ok or "text/html" not in response.headers["content-type"] or link == "/docs":
            continue
        found = page.evaluate(READ, response.text())
        links += [(one.split("#")[0], link) for one in found["links"] if one.startswith("/")]
        forms |= {re.sub(r"\d+", "#", action): (action, fields) for action, fields in found["forms"]}
        for match in ID.finditer(found["text"]):
            # A word such as `a100` can also be a GPU.
            is_id = not match[0].startswith("a") or match[0] in agents
            excerpt = found["text"][max(0, match.start() - 40) : match.end() + 20]
            monitor.check(not is_id or role not in ROLES_WITH_LINKS, f"{role}: {kind} does not link {excerpt!r}")
    print(f"{role}: followed {len(followed)} links, and found {len(forms)} types of form", flush=True)
    return list(forms.values())


def trails(page, hub):
    """Follows a provider's statement to a payment and its assignment, and a dishonest agent to the evidence."""
    providers = hub.call("GET", "/v1/providers")["data"]
    provider = max(providers, key=lambda one: float(one["earned"]))["id"]
    log_in(page, f"{hub.url}/providers/{provider}", hub.admin_key)
    page.locator("#statement tbody a").first.click()
    page.locator("tbody tr", has_text="credit.accrued").first.get_by_role("link").first.click()
    expect(page.locator("main > p").first).to_contain_text(f"paid to provider {provider}")
    page.locator("#meaning").get_by_role("link", name="assignment").first.click()
    expect(page.get_by_role("heading", name="Why this agent")).to_be_visible()

    proof = hub.call("GET", "/v1/events?type=agent.proven_wrong", key=hub.admin_key)["data"][0]
    page.goto(f"{hub.url}/agents/{proof['subject']}")
    expect(page.locator("#evidence")).to_contain_text("forfeited")
    page.locator("#evidence tr", has_text="Proven wrong on").first.get_by_role("link", name="Details").click()
    page.locator("dt:text-is('Wrong result') + dd a").click()
    expect(page.locator(".page-header")).to_contain_text("result.received")
    expect(page.get_by_role("link", name="API docs")).to_have_attribute("href", "/docs")

    other = hub.call("POST", "/v1/projects", {"name": "newcomers"})["id"]
    key = hub.call("POST", "/v1/keys", {"label": "new", "scopes": CLIENT, "project": other}, hub.admin_key)["key"]
    page.context.clear_cookies()
    log_in(page, hub.url, key)
    expect(page.locator("#capacity")).to_contain_text(re.compile(r"built-in jobs can use \d+ connected agents"))
    page.get_by_role("link", name="Agents", exact=True).click()
    expect(page.locator("main")).not_to_contain_text("No agents")
