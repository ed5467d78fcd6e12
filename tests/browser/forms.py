"""Forms take what people type, keep it after a mistake, and do what the CLI does."""

import re

from pages import inspect, log_in
from playwright.sync_api import expect

SMALL = {"memory_bytes": 64 << 20}


def job_of(page, hub):
    page.wait_for_url(re.compile(r"/jobs/j\d+$"))
    return hub.call("GET", "/v1/jobs/" + page.url.split("/")[-1])


def retry(page, hub, monitor, screenshots):
    """Retries a sweep whose rows have their own limits, deletes the retry, and retries and clones again."""
    each = [{"name": "mem", "values": ["64MiB", "96MiB"]}, {"name": "limit", "values": ["2h"]}]
    spec = {"argv": ["test", "{mem}", "=", "64MiB"], "each": each, "memory_from": "mem", "time_limit_from": "limit"}
    original = hub.submit("own-limits", "command", spec, hub.client_key, labels={"sites": "paris,rome"})
    assert hub.wait(original) == "failed"
    log_in(page, hub.url, hub.client_key)
    retries = []
    for _ in range(2):
        page.goto(f"{hub.url}/jobs/{original}")
        page.get_by_text("Retry failed…").click()
        page.get_by_label("Memory (GiB)").fill("lots")
        page.get_by_role("button", name="Start retry").click()
        expect(page.get_by_role("heading", name="own-limits")).to_be_visible()
        expect(page.get_by_text("is not a size")).to_be_visible()
        expect(page.get_by_label("Memory (GiB)")).to_have_value("lots")
        if not retries:
            inspect(page, monitor, "rejected-retry", screenshots)
            page.get_by_text("Retry failed…").click()
        page.get_by_label("Memory (GiB)").fill("")
        page.get_by_role("button", name="Start retry").click()
        job = job_of(page, hub)
        assert (job["request"]["spec"]["memory_from"], job["request"]["spec"]["time_limit_from"]) == ("mem", "limit")
        hub.wait(job["id"])
        if not retries:
            hub.forge(f"job delete {job['id']} --yes")
        retries.append(job["id"])
    assert len({original, *retries}) == 3, retries

    page.reload()
    page.get_by_role("link", name="Clone").click()
    page.get_by_role("button", name="Submit").click()
    clone = job_of(page, hub)
    assert clone["labels"] == {"sites": "paris,rome"}, clone["labels"]
    assert clone["request"]["spec"] == job["request"]["spec"]


def command(page, hub, monitor, screenshots):
    """Uploads a script and runs it."""
    log_in(page, f"{hub.url}/jobs/new?kind=command", hub.client_key)
    labels = page.locator("main label > span:first-child").all_text_contents()
    assert len({label.lower() for label in labels}) == len(labels), labels
    assert not any("marker" in label for label in labels), labels
    page.get_by_label("argv").fill("./greet.sh 'dear world'")
    page.locator("[name='spec/each']").fill("")
    script = {"name": "greet.sh", "mimeType": "text/plain", "buffer": b'#!/bin/sh\necho "hello $1"\n'}
    page.get_by_label("Upload a file for inputs").set_input_files(script)
    expect(page.locator(".upload [role=status]")).to_have_text("Uploaded")
    page.get_by_text("Resources per task").click()
    page.get_by_label("Memory (GiB)").fill("0.1")
    page.get_by_label("CPUs", exact=False).last.fill("1.5")
    page.get_by_role("button", name="Submit").click()
    expect(page.locator("[aria-invalid]")).to_have_attribute("name", "requirements/cpus")
    expect(page.get_by_role("alert")).not_to_contain_text("#/")
    expect(page.get_by_label("Memory (GiB)")).to_have_value("0.1")
    inspect(page, monitor, "rejected-job", screenshots)
    page.get_by_text("Resources per task").click()
    page.locator("[name='requirements/cpus']").fill("1")
    page.get_by_role("button", name="Submit").click()
    expect(page.locator("#stdout")).to_contain_text("hello dear world")
    page.get_by_role("link", name="Clone").click()
    expect(page.get_by_label("Memory (GiB)")).to_have_value("0.1")


def monte_carlo(page, hub):
    """Types large numbers, changes the model and back, and submits with the Enter key."""
    log_in(page, f"{hub.url}/jobs/new?kind=monte_carlo&variant=european", hub.client_key)
    spot, samples = page.locator("[name='spec/params/spot']"), page.locator("[name='spec/samples']")
    spot.fill("5,000")
    samples.fill("1,000,000")
    for model in ("pi", "asian"):
        page.get_by_role("button", name=model, exact=True).click()
        expect(page.get_by_role("button", name=model, exact=True)).to_have_attribute("aria-pressed", "true")
        expect(samples).to_have_value("1,000,000")
    expect(spot).to_have_value("5,000")
    samples.fill("1,000")
    samples.press("Enter")
    spec = job_of(page, hub)["request"]["spec"]
    assert (spec["model"], spec["params"]["spot"], spec["samples"], spec.get("hist")) == ("asian", 5000, 1000, None)

    page.goto(f"{hub.url}/jobs?search=andrew")
    page.get_by_role("link", name="andrew").click()
    page.get_by_role("link", name="Clone").click()
    page.locator("[name='spec/years_simulated']").fill("0")
    page.get_by_role("button", name="Estimate").click()
    expect(page.locator("[aria-invalid]")).to_have_attribute("name", "spec/years_simulated")


def payout(page, hub):
    """Asks for more than is payable."""
    provider = next(one for one in hub.call("GET", "/v1/providers")["data"] if float(one["payable"]) > 0)
    log_in(page, f"{hub.url}/providers/{provider['id']}", hub.admin_key)
    page.get_by_label("Amount").fill("1,000,000")
    page.get_by_role("button", name="Request payout").click()
    expect(page.locator("#payout [role=alert]")).to_contain_text("Amount")
    expect(page.locator("#payout label .error")).to_contain_text("payable")
    expect(page.get_by_label("Amount")).to_have_value("1,000,000")
