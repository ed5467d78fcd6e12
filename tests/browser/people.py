"""What people do: with the keyboard alone, without scripts, with files, and while leaders are lost."""

import re

from playwright.sync_api import expect

from jobs import npy
from pages import log_in

TABS_MAX = 120
FOCUS = """() => { const one = document.activeElement;
    const name = one.getAttribute('aria-label') ?? (one.labels?.[0] ?? one).innerText.trim();
    return [name, getComputedStyle(one).outlineStyle]; }"""
SLOW = {"shards": 2000, "sleep_us": 100_000}


def tab_to(page, name):
    """Presses Tab until the control with this name has the focus, and shows it."""
    passed = []
    for _ in range(TABS_MAX):
        page.keyboard.press("Tab")
        found, outline = page.evaluate(FOCUS)
        assert outline != "none", f"the focus on {found} cannot be seen"
        if found.startswith(name):
            return
        passed.append(found.split("\n")[0])
    raise AssertionError(f"Tab does not lead to {name}, but to {passed}")


def press(page, name):
    tab_to(page, name)
    page.keyboard.press("Enter")


def type_into(page, name, text):
    tab_to(page, name)
    page.keyboard.press("Control+A")
    page.keyboard.type(text)


def keyboard(page, hub):
    """Logs in, finds a job, cancels it and submits another, without a mouse."""
    hub.submit("by-keyboard", "null", SLOW)
    page.goto(hub.urls[0])
    page.keyboard.type(hub.client_key)
    page.keyboard.press("Enter")
    expect(page.get_by_role("navigation", name="Main")).to_be_visible()
    press(page, "Jobs")
    page.wait_for_url("**/jobs")
    type_into(page, "Search", "by-key")
    page.keyboard.press("Enter")
    page.wait_for_url("**search=by-key**")
    press(page, "by-keyboard")
    page.wait_for_url("**/jobs/j*")
    press(page, "Cancel…")
    type_into(page, "Reason", "wrong keys")
    press(page, "Cancel this job")
    expect(page.get_by_text("wrong keys").first).to_be_visible()
    press(page, "Jobs")
    page.wait_for_url("**/jobs")
    press(page, "New job")
    page.wait_for_url("**/jobs/new")
    press(page, "Run")
    expect(page.locator(".page-header .status")).to_have_text("Done")


def without_scripts(page, hub):
    """Chooses colours, cancels a job, and submits another, in a browser without scripts."""
    hub.submit("no-scripts", "null", SLOW)
    log_in(page, hub.urls[0], hub.client_key)
    page.locator(".menu summary").click()
    page.get_by_role("button", name="Dark").click()
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    page.get_by_role("link", name="Jobs", exact=True).click()
    page.get_by_label("Search").fill("no-scripts")
    page.get_by_role("button", name="Search").click()
    page.get_by_role("link", name="no-scripts").click()
    cancel(page, "no reason")
    page.get_by_role("link", name="Jobs", exact=True).click()
    page.get_by_role("link", name="New job").click()
    page.get_by_role("button", name="Estimate").click()
    expect(page.locator("#plan")).to_contain_text("credits")
    page.get_by_role("button", name="Run").click()
    page.wait_for_url(re.compile("/jobs/j"))
    hub.wait(page.url.split("/")[-1])
    page.reload()
    expect(page.locator(".page-header .status")).to_have_text("Done")


def cancel(page, reason):
    page.get_by_text("Cancel…").click()
    page.get_by_label("Reason").fill(reason)
    page.get_by_role("button", name="Cancel this job").click()
    expect(page.locator("#failure")).to_contain_text(reason)


def uploads(page, hub):
    """Multiplies two matrices that are chosen in the form of a new job."""
    log_in(page, hub.urls[0], hub.client_key)
    page.get_by_role("link", name="New job").click()
    page.get_by_role("link", name="Matrices").click()
    for name, content in [("A", npy(30, 20, lambda i, j: i + j)), ("B", npy(20, 10, lambda i, j: i - j))]:
        chosen = page.get_by_label(f"Upload a file for {name}", exact=True)
        chosen.set_input_files({"name": f"{name}.npy", "mimeType": "application/octet-stream", "buffer": content})
        expect(page.locator(".upload", has=chosen).get_by_role("status")).to_have_text("Uploaded")
    page.get_by_role("button", name="Run").click()
    expect(page.locator(".page-header .status")).to_have_text("Done")
    expect(page.locator("#result")).to_contain_text("30")


def payout(page, hub):
    """Asks for payouts of a provider; one is refused, the other is paid."""
    payable = [one for one in hub.call("GET", "/v1/providers")["data"] if float(one["payable"]) > 0]
    assert payable, "no provider can be paid yet"
    log_in(page, hub.urls[0], hub.admin_key)
    page.get_by_role("link", name="Agents", exact=True).click()
    page.get_by_role("link", name=re.compile("provider")).click()
    page.get_by_role("link", name=payable[0]["name"], exact=True).click()
    for decision, label, text in [("Refuse", "Reason", "unknown account"), ("Paid", "Your name", "transfer 4711")]:
        page.get_by_role("button", name="Ask for a payout").click()
        page.get_by_text(f"{decision}…").click()
        page.get_by_label(label).fill(text)
        page.get_by_role("button", name=decision).click()
        expect(page.locator("#history")).to_contain_text(text)


def lost_leaders(page, hub):
    """Submits, watches and cancels a job while one leader after the other is killed."""
    hub.split()
    leader = hub.leader()
    here = next(node for node in hub.nodes if node != leader)
    log_in(page, hub.nodes[here], hub.client_key)
    page.get_by_role("link", name="New job").click()
    page.get_by_role("link", name="Test of the hub").click()
    page.get_by_label("shards").fill("5000")
    page.get_by_text("More about the result").click()
    page.get_by_label("sleep us").fill("50000")
    hub.kill(leader)
    page.get_by_role("button", name="Run").click()
    done = page.locator(".stages li").nth(1)
    expect(done).to_have_text(re.compile(r"^[1-9][\d,]* of 5,000 shards done"))
    page.evaluate("document.isFirst = true")
    hub.start_node(leader)

    # The node that serves the page is gone for a while.
    before = done.inner_text()
    hub.kill(here)
    lost = page.get_by_text("The hub does not answer")
    expect(lost).to_be_visible()
    hub.start_node(here)
    expect(lost).to_be_hidden()
    expect(done).not_to_have_text(before)
    assert page.evaluate("document.isFirst"), "the page was loaded again"

    leader = hub.leader()
    if leader == here:
        leader = next(node for node in hub.nodes if node != here)
        hub.call("POST", "/v1/cluster/leader/transfer", {"node": leader}, hub.admin_key)
    hub.kill(leader)
    cancel(page, "enough leaders")
