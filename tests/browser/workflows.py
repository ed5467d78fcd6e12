"""End-to-end user workflows: keyboard only, without JavaScript, tasks and their logs, file upload, failed jobs,
adding an agent, payouts and leader failover."""

import re

from playwright.sync_api import expect

from fixtures import npy
from pages import inspect, log_in

TABS_MAX = 120
FOCUS = """() => { const one = document.activeElement;
    const name = one.getAttribute('aria-label') ?? (one.labels?.[0] ?? one).innerText.trim();
    return [name, getComputedStyle(one).outlineStyle]; }"""
SLOW = {"shards": 2000, "sleep_us": 100_000}


def tab_to(page, name):
    """Presses Tab until the named control has focus, checking that the focus is always visible."""
    passed = []
    for _ in range(TABS_MAX):
        page.keyboard.press("Tab")
        found, outline = page.evaluate(FOCUS)
        assert outline != "none", f"{found} has no visible focus indicator"
        if found.startswith(name):
            return
        passed.append(found.split("\n")[0])
    raise AssertionError(f"{name} is not reachable with Tab; visited {passed}")


def press(page, name):
    tab_to(page, name)
    page.keyboard.press("Enter")


def type_into(page, name, text):
    tab_to(page, name)
    page.keyboard.press("Control+A")
    page.keyboard.type(text)


def keyboard(page, hub):
    """Logs in, finds a job, cancels it and submits another, using only the keyboard."""
    hub.submit("by-keyboard", "null", SLOW, hub.client_key)
    page.goto(hub.url)
    expect(page.get_by_label("API key")).to_be_focused()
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
    type_into(page, "Reason", "submitted by mistake")
    press(page, "Cancel job")
    expect(page.get_by_text("submitted by mistake").first).to_be_visible()
    press(page, "Jobs")
    page.wait_for_url("**/jobs")
    press(page, "New job")
    page.wait_for_url("**/jobs/new")
    press(page, "Submit")
    expect(page.locator(".page-header .status")).to_have_text("Succeeded")


def without_javascript(page, hub):
    """Switches the theme, cancels a job and submits another, with JavaScript disabled."""
    hub.submit("no-js", "null", SLOW, hub.client_key)
    log_in(page, hub.url, hub.client_key)
    page.locator(".menu summary").click()
    page.get_by_role("button", name="Dark").click()
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    page.get_by_role("link", name="Jobs", exact=True).click()
    page.get_by_label("Search").fill("no-js")
    page.get_by_role("button", name="Search").click()
    page.get_by_role("link", name="no-js").click()
    cancel(page, "no longer needed")
    page.get_by_role("link", name="Jobs", exact=True).click()
    page.get_by_role("link", name="New job").click()
    page.get_by_role("button", name="Estimate").click()
    expect(page.locator("#plan")).to_contain_text("credits")
    page.get_by_role("button", name="Submit").click()
    page.wait_for_url(re.compile("/jobs/j"))
    hub.wait(page.url.split("/")[-1])
    page.reload()
    expect(page.locator(".page-header .status")).to_have_text("Succeeded")


def cancel(page, reason):
    page.get_by_text("Cancel…").click()
    page.get_by_label("Reason").fill(reason)
    page.get_by_role("button", name="Cancel job").click()
    expect(page.locator("#failure")).to_contain_text(reason)


def tasks_by_keyboard(page, hub):
    """Filters a command's tasks by cause, reads a log and retries the failed tasks, using only the keyboard."""
    log_in(page, hub.url, hub.client_key)
    page.goto(f"{hub.url}/jobs/{hub.study}")
    press(page, "1 task")
    page.wait_for_url("**cause=exit**")
    expect(page.locator("#table tbody tr")).to_have_count(1)
    tab_to(page, "Table of tasks")
    press(page, "2")
    expect(page.locator("#stderr")).to_contain_text("<b>singular</b>")
    press(page, "study")
    page.wait_for_url("**#table")
    page.goto(f"{hub.url}/jobs/{hub.study}")
    press(page, "Retry failed…")
    type_into(page, "Time limit", "500ms")
    page.keyboard.press("Enter")
    expect(page.get_by_role("main")).to_contain_text("28 of the results were kept")
    expect(page.locator(".page-header .status")).to_have_text("Failed")


def tasks_without_javascript(page, hub):
    """Sorts, pages, plots and downloads a command's tasks, and opens a sweep, with JavaScript disabled."""
    log_in(page, hub.url, hub.client_key)
    page.goto(f"{hub.url}/jobs/{hub.study}")
    first = page.locator("#table tbody th").first
    for task in ("19", "20"):
        page.get_by_role("link", name="loss", exact=True).click()
        expect(first).to_have_text(task)
    expect(page.get_by_role("list", name="Legend").get_by_role("listitem")).to_have_count(3)
    page.get_by_label("Y axis").select_option("Duration")
    page.get_by_role("button", name="Update plot").click()
    expect(page.get_by_role("img", name="Duration (s) against n")).to_be_visible()
    expect(first).to_have_text("20")
    page.get_by_role("link", name="Next page").click()
    expect(page.locator("#table tbody tr")).to_have_count(5)
    with page.expect_download() as download:
        page.get_by_role("link", name="Download CSV").click()
    assert len(download.value.path().read_text().splitlines()) == 31
    page.get_by_label("Task number").fill("12")
    page.get_by_role("button", name="Open").click()
    expect(page.locator("#stdout")).to_contain_text("fitting secant")
    page.get_by_role("link", name="Jobs", exact=True).click()
    expect(page.get_by_role("link", name="strike-95")).to_have_count(0)
    page.get_by_role("link", name="strikes", exact=True).click()
    expect(page.get_by_role("img", name="against strike")).to_be_visible()


def live_log(page, hub):
    """Follows the output of a running task, which produces no events."""
    counter = {"argv": ["sh", "-c", "n=0; while sleep 0.2; do n=$((n + 1)); echo line $n; done"]}
    requirements = {"memory_bytes": 64 << 20}
    job = hub.submit("counter", "command", counter, hub.client_key, requirements=requirements, priority=9)
    log_in(page, hub.url, hub.client_key)
    page.goto(f"{hub.url}/jobs/{job}")
    log = page.locator("#stdout pre")
    expect(log).to_contain_text("line 1")
    expect(log).to_contain_text(f"line {len(log.inner_text().splitlines()) + 5}")
    cancel(page, "seen enough")


def upload(page, hub):
    """Uploads two matrices in the job form and multiplies them."""
    log_in(page, hub.url, hub.client_key)
    page.get_by_role("link", name="New job").click()
    page.get_by_role("link", name="blas", exact=True).click()
    for name, content in [("A", npy(30, 20, lambda i, j: i + j)), ("B", npy(20, 10, lambda i, j: i - j))]:
        chosen = page.get_by_label(f"Upload a file for {name}", exact=True)
        chosen.set_input_files({"name": f"{name}.npy", "mimeType": "application/octet-stream", "buffer": content})
        expect(page.locator(".upload", has=chosen).get_by_role("status")).to_have_text("Uploaded")
    page.get_by_role("button", name="Submit").click()
    expect(page.locator(".page-header .status")).to_have_text("Succeeded")
    expect(page.locator("#result")).to_contain_text("30")


def failed_job(page, hub):
    """Finds two failed jobs, and follows the next step that each one suggests."""
    late = hub.submit("too-late", "null", SLOW, hub.client_key, limits={"deadline": "1s"})
    assert hub.wait(late) == "failed"
    log_in(page, hub.url, hub.client_key)
    page.locator("#results").get_by_role("link", name="too-late").click()
    expect(page.get_by_text("did not finish within")).to_have_count(1)
    expect(page.get_by_label("Deadline")).to_have_value("2s")
    page.get_by_role("button", name="Retry job").click()
    expect(page.get_by_label("Deadline")).to_have_value("4s")
    page.goto(f"{hub.url}/jobs?search=not-a-video")
    page.get_by_role("link", name="not-a-video").click()
    expect(page.locator("#failure")).to_contain_text("Invalid data found")
    assert page.locator("main").inner_text().count("Invalid data found") == 1
    page.get_by_role("link", name="Edit and resubmit").click()
    expect(page.get_by_label("Name")).to_have_value("not-a-video")


def add_agent(page, hub, monitor, screenshots):
    """Creates a provider and a reusable token, starts an agent with it, and revokes it."""
    log_in(page, hub.url, hub.admin_key)
    page.get_by_role("link", name="Agents", exact=True).click()
    page.get_by_role("link", name="Add agents").click()
    page.locator("[name=provider]").select_option(label="New provider")
    page.get_by_label("Name of the new provider").fill("basement")
    page.locator("[name=reusable]").select_option(label="Any number")
    page.get_by_role("button", name="Create token").click()
    token = re.fullmatch(r"FORGE_AGENT_TOKEN=(\S+) forge agent run", page.locator("#start pre").inner_text())[1]
    inspect(page, monitor, "agent-token", screenshots)
    page.get_by_role("link", name="View new agents").click()
    expect(page.get_by_text("No matching agents")).to_be_visible()
    hub.serve("basement", f"agent run --token {token} --cpus 1 --data basement")
    expect(page.locator("#agents tbody tr")).to_contain_text("basement")
    page.get_by_role("link", name="Add agents").click()
    inspect(page, monitor, "agent-tokens", screenshots)
    page.locator("#tokens tr", has_text="basement").get_by_role("button", name="Revoke").click()
    expect(page.locator("#tokens")).to_have_count(0)


def payout(page, hub):
    """Requests two payouts for a provider, then returns one and confirms the other."""
    payable = [one for one in hub.call("GET", "/v1/providers")["data"] if float(one["payable"]) > 0]
    assert payable, "no provider has payable credits"
    log_in(page, hub.url, hub.admin_key)
    page.get_by_role("link", name="Agents", exact=True).click()
    page.get_by_role("link", name="Providers", exact=True).click()
    page.get_by_role("link", name=payable[0]["name"], exact=True).click()
    for decision, label, text in [("Return", "Reason", "unknown account"), ("Confirm", "Payment reference", "transfer 4711")]:
        page.get_by_role("button", name="Request payout").click()
        page.get_by_text(f"{decision}…").click()
        page.get_by_label(label).fill(text)
        page.get_by_role("button", name=decision).click()
        expect(page.locator("#history")).to_contain_text(text)


def failover(page, hub):
    """Submits, watches and cancels a job while successive leaders are killed."""
    hub.split()
    leader = hub.leader()
    here = next(node for node in hub.nodes if node != leader)
    log_in(page, hub.urls[here], hub.client_key)
    page.get_by_role("link", name="New job").click()
    page.get_by_role("link", name="null", exact=True).click()
    page.get_by_label("shards").fill("5000")
    page.get_by_text("Advanced parameters").click()
    page.get_by_label("sleep_us").fill("50000")
    hub.kill(leader)
    page.get_by_role("button", name="Submit").click()
    done = page.locator("#progress dt:text-is('Shards') + dd")
    expect(done).to_have_text(re.compile(r"^[1-9][\d,]* of 5,000"))
    page.evaluate("document.isFirst = true")
    hub.start_node(leader)

    # Restart the node that serves the page.
    before = done.inner_text()
    hub.kill(here)
    disconnected = page.get_by_text("Waiting for the hub")
    expect(disconnected).to_be_visible()
    hub.start_node(here)
    expect(disconnected).to_be_hidden()
    expect(done).not_to_have_text(before)
    assert page.evaluate("document.isFirst"), "the page was reloaded"

    leader = hub.leader()
    if leader == here:
        leader = next(node for node in hub.nodes if node != here)
        hub.call("POST", "/v1/cluster/leader/transfer", {"node": leader}, hub.admin_key)
    hub.kill(leader)
    cancel(page, "failover test finished")
