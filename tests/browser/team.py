"""A hub from `forge hub start`, as an invited member sees it."""

import re
from urllib.parse import urljoin

from playwright.sync_api import expect

from cluster import WAIT_SECONDS_MAX, Cluster
from pages import HEIGHT, inspect

BILLING = re.compile("credit|trust|probation|ledger", re.IGNORECASE)


class Person:
    """Runs command lines with one person's configuration."""

    def __init__(self, name, cluster):
        self.name = name
        self.cluster = cluster
        self.variables = {"USER": name, "FORGE_CONFIG_DIR": str(cluster.folder / name)}

    def run(self, line):
        done = self.cluster.run(["sh", "-c", line], self.variables, cwd=self.cluster.folder, timeout=WAIT_SECONDS_MAX)
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done.stdout.strip()

    def submit(self, name, options):
        return self.run(f"forge run --detach -o id --name {name} {options} -- sleep 600")

    def open_dashboard(self, page, monitor):
        url = self.cluster.serve(f"dashboard-{self.name}", "dashboard --no-open", self.variables)["url"]
        own_url = page.request.get(url).headers["refresh"].removeprefix("0; url=")
        monitor.other_origins.extend([urljoin(url, "/"), urljoin(own_url, "/")])
        page.goto(url)
        expect(page.get_by_role("heading", name="Overview")).to_be_visible()


def first_page(page, monitor, screenshots):
    """Checks that the first page says what is free, who is using the rest, and why the member's job is waiting."""
    with Cluster() as cluster:
        anna, ben, chris = (Person(name, cluster) for name in ("anna", "ben", "chris"))
        cluster.variables.update(anna.variables)
        cluster.start_team()
        cluster.add_agent("a1", "--hostname node1 --memory 64GiB --gpu none", cpus=16)
        cluster.add_agent("a2", "--hostname gpu-box --memory 32GiB --gpu a100:2:80GiB", cpus=8)
        ben.run(anna.run("forge invite ben"))
        chris.run(anna.run("forge invite chris"))
        ben.run("forge run --name warm-up --each n=1,2 -- seq 1000")
        page.set_viewport_size({"width": 1440, "height": HEIGHT})
        ben.open_dashboard(page, monitor)

        anna.submit("assembly", "--cpus 12 --memory 40GiB")
        chris.submit("training", "--cpus 6 --memory 8GiB")
        expect(page.locator("#free-cpus p")).to_have_text("6 of 24")
        job = ben.submit("alignment", "--cpus 10 --memory 16GiB")
        answers = {
            "#free-memory p": "48 GiB of 96 GiB",
            "#free-gpus p": "2 of 2",
            "#free-cpus li:has-text('anna')": "anna 12",
            "#free-cpus li:has-text('chris')": "chris 6",
            "#machines tr:has-text('node1')": re.compile("anna.*4 of 16"),
            "#waiting tbody": re.compile(r"alignment.*ben \(you\).*matching agent is busy.*needs 10 CPUs"),
        }
        for selector, text in answers.items():
            expect(page.locator(selector)).to_contain_text(text)
            expect(page.locator(selector)).to_be_in_viewport()

        machine = page.get_by_role("link", name="node1").get_attribute("href")
        paths = ["/", "/usage", "/agents", machine, "/jobs", f"/jobs/{job}", "/jobs/new"]
        for path in paths:
            visit(page, path)
            inspect(page, monitor, "member" + re.sub(r"[\W\d]+", "-", path).rstrip("-"), screenshots)

        visit(page, "/agents")
        expect(page.locator(f"#agents a[href='{machine}']")).to_be_visible()

        visit(page, "/")
        anna.run("forge cancel assembly")
        expect(page.locator("#free-cpus ul")).to_contain_text("ben (you) 10")
        expect(page.locator("#waiting")).to_have_count(0)

        anna.open_dashboard(page, monitor)
        for path in paths:
            visit(page, path)
        page.goto("about:blank")


def visit(page, path):
    """Opens a page, which must not mention credits or trust levels."""
    assert page.goto(urljoin(page.url, path)).ok, path
    expect(page.locator("body")).not_to_contain_text(BILLING)
