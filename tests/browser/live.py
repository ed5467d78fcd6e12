"""What an open page shows is true, also when nothing is logged: lost nodes, midnight, and an expired login."""

import contextlib
import datetime
import glob
import re
import shutil
import time
from urllib.parse import urljoin

from cluster import TARGET, Cluster, free_ports, wait_until
from pages import log_in
from playwright.sync_api import expect

# How soon an open page must show a lost node or a lost quorum.
NOTICE_MS = 10_000
# How long before a deadline the hub's clock is set, so that a page can be opened in time.
LEAD_SECONDS = 12
EARNING_SECONDS = 12
DAY_SECONDS = 86_400
LOGIN_SECONDS = 7 * DAY_SECONDS
PROXY = """daemon off; pid {folder}/nginx.pid; error_log stderr; events {{}}
http {{ access_log off; client_body_temp_path {folder}/body; proxy_temp_path {folder}/proxy;
    fastcgi_temp_path {folder}/fastcgi; uwsgi_temp_path {folder}/uwsgi; scgi_temp_path {folder}/scgi;
    server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass {url}; proxy_set_header Host $http_host; }} }} }}
"""


@contextlib.contextmanager
def own_cluster(page, monitor, node_count):
    with Cluster() as cluster:
        cluster.start(node_count)
        monitor.other_origins.extend(cluster.urls.values())
        yield cluster
        for one in page.context.pages:
            one.goto("about:blank")


def lost_nodes(page, monitor):
    """Kills a follower and then a second node of an idle cluster, while three kinds of page are open."""
    with own_cluster(page, monitor, 3) as cluster:
        survivor = cluster.leader()
        first, second = (node for node in cluster.nodes if node != survivor)
        log_in(page, cluster.urls[survivor], cluster.admin_key)
        nodes, jobs, relayed = (page.context.new_page() for _ in range(3))
        nodes.goto(cluster.urls[survivor] + "/cluster")
        jobs.goto(cluster.urls[survivor] + "/jobs")
        # The gateway starts out with a node that is about to be killed.
        order = ",".join(cluster.urls[node] for node in (first, second, survivor))
        link = cluster.serve("dashboard", "dashboard --no-open", {"FORGE_URL": order})["url"]
        own_url = page.request.get(link).headers["refresh"].removeprefix("0; url=")
        monitor.other_origins.extend([urljoin(link, "/"), urljoin(own_url, "/")])
        relayed.goto(link)
        expect(relayed.locator(".footer")).to_contain_text(f"Served by {first}")

        cluster.kill(first)
        killed_at = time.monotonic()
        expect(nodes.locator(f"#{first}")).to_contain_text("Lost", timeout=NOTICE_MS)
        expect(page.locator("#incidents")).to_contain_text("Node lost", timeout=NOTICE_MS)
        report("a lost node", killed_at)

        cluster.kill(second)
        killed_at = time.monotonic()
        for one in (page, nodes, jobs):
            expect(one.locator(".log-index")).to_contain_text("No quorum", timeout=NOTICE_MS)
        expect(page.locator("#incidents")).to_contain_text("No cluster leader", timeout=NOTICE_MS)
        report("a lost quorum", killed_at)
        relayed.goto(urljoin(relayed.url, "/cluster"), timeout=NOTICE_MS)
        expect(relayed.locator(".footer")).to_contain_text(f"Served by {survivor}", timeout=1)
        cluster.serve("late-dashboard", "dashboard --no-open", {"FORGE_URL": order})

        cluster.start_node(first)
        expect(jobs.locator("#no-quorum")).to_have_count(0)


def report(what, since):
    seconds = time.monotonic() - since
    print(f"{what} was shown after {seconds:.1f} s", flush=True)
    assert seconds * 1000 < NOTICE_MS, f"{what} was shown only after {seconds:.1f} s"


def restart_before(cluster, moment):
    """Restarts the only node with its clock set to shortly before a Unix time."""
    libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
    assert libraries, "install the Debian package libfaketime"
    cluster.stop("n1")
    offset = round(moment - LEAD_SECONDS - time.time())
    variables = {"LD_PRELOAD": libraries[0], "FAKETIME": f"{offset:+}", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    cluster.serve("n1", "hub start --no-create --data n1", variables)


def midnight_and_expiry(page, monitor):
    """Keeps a provider's page open while its earnings become payable, and then while the login expires."""
    with own_cluster(page, monitor, 1) as cluster:
        cluster.forge("cluster set --verification holding_days=1")
        log_in(page, cluster.urls["n1"], cluster.admin_key)
        logged_in_at = time.time()
        midnight = (logged_in_at // DAY_SECONDS + 2) * DAY_SECONDS
        restart_before(cluster, midnight - EARNING_SECONDS)
        cluster.add_agent()
        cluster.forge("submit monte_carlo model=pi samples=1000000 seed=1")
        provider = cluster.json("provider list")["data"][0]["id"]

        def payable_at():
            return next((row["payable_at"] for row in cluster.get(f"/v1/providers/{provider}/held")["data"]), None)

        due = datetime.datetime.fromisoformat(wait_until(payable_at, "signed results"))
        assert abs(due.timestamp() - midnight) < 1, due
        cluster.stop("a1")
        page.goto(f"{cluster.urls['n1']}/providers/{provider}")
        expect(page.locator("#held")).to_be_visible(timeout=1)
        expect(page.get_by_role("button", name="Request payout")).to_be_visible()
        expect(page.locator("#held")).to_have_count(0)

        restart_before(cluster, logged_in_at + LOGIN_SECONDS)
        page.reload()
        expect(page.locator("#payout")).to_be_visible(timeout=1)
        expect(page.get_by_role("heading", name="Log in")).to_be_visible()
        log_in(page, page.url, cluster.admin_key)
        expect(page).to_have_url(re.compile(f"/providers/{provider}$"))


def reverse_proxy(page, hub, monitor):
    """Logs in, follows a job and cancels it through nginx, which is set up as the guide says."""
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    monitor.other_origins.append(url)
    (hub.folder / "nginx.conf").write_text(PROXY.format(folder=hub.folder, port=port, url=hub.url))
    nginx = shutil.which("nginx", path=TARGET / "tools") or shutil.which("nginx")
    assert nginx, "run tests/install-tools for nginx"
    hub.spawn("nginx", [nginx, "-e", "stderr", "-c", str(hub.folder / "nginx.conf")])
    wait_until((hub.folder / "nginx.pid").exists, "nginx to start")
    job = hub.submit("proxied", "null", {"shards": 2000, "sleep_us": 100_000}, hub.client_key)
    log_in(page, f"{url}/jobs/{job}", hub.client_key)
    hub.call("POST", f"/v1/jobs/{job}/pause", {})
    expect(page.locator(".page-header .status")).to_have_text("Paused", timeout=NOTICE_MS)
    page.get_by_text("Cancel…").click()
    page.get_by_role("button", name="Cancel job").click()
    expect(page.locator(".page-header .status")).to_have_text("Cancelled")
    expect(page).to_have_url(f"{url}/jobs/{job}")
    page.goto("about:blank")
    hub.stop("nginx")


def menu_closes(page, hub):
    """Opens *Cancel* on a running job, which then ends."""
    job = hub.submit("ending", "null", {"shards": 2000, "sleep_us": 100_000}, hub.client_key)
    log_in(page, f"{hub.url}/jobs/{job}", hub.client_key)
    page.get_by_text("Cancel…").click()
    page.get_by_label("Reason").fill("typed")
    hub.call("POST", f"/v1/jobs/{job}/pause", {})
    expect(page.locator(".page-header .status")).to_have_text("Paused")
    expect(page.get_by_label("Reason")).to_have_value("typed")
    hub.call("POST", f"/v1/jobs/{job}/cancel", {})
    expect(page.get_by_text("Delete…")).to_be_visible()
    expect(page.locator("details.menu[open]")).to_have_count(0)


def lists(page, hub):
    """Reads exact numbers in a sweep, and filters and pages the job list."""
    script = """echo '{"share": 0.999999{n}, "year": 202{n}}'"""
    spec = {"argv": ["sh", "-c", script], "each": [{"name": "n", "from": 6, "to": 8}]}
    sweep = hub.submit("shares", "command", spec, hub.client_key, requirements={"memory_bytes": 64 << 20})
    done, cancelled = (hub.submit("mixed", "null", {"shards": count}, group="mixed") for count in (1, 100_000))
    hub.call("POST", f"/v1/jobs/{cancelled}/cancel", {})
    assert [hub.wait(job) for job in (sweep, done, cancelled)] == ["succeeded", "succeeded", "cancelled"]
    log_in(page, f"{hub.url}/jobs/{sweep}", hub.client_key)
    expect(page.locator("#row-1")).to_contain_text(re.compile(r"0\.9999997.*2027"))
    expect(page.locator("#plot .chart-data")).to_contain_text("0.9999998")

    page.goto(f"{hub.url}/jobs?state=succeeded")
    expect(page.locator(f"tr#{done}")).to_be_visible()
    assert set(page.locator("tbody .status").all_inner_texts()) <= {"Succeeded", "Recalled"}
    page.goto(f"{hub.url}/jobs?since=hour&limit=2")
    for _ in range(2):
        page.get_by_role("link", name="Next page").click()
        expect(page.locator("tbody tr")).to_have_count(2)
        expect(page.locator("[name=since] :checked")).to_have_text("Last hour")


def time_travel(page, hub, monitor):
    """Moves from one past state to another, on the hub and in an exported log."""
    hub.forge(f"audit export {hub.folder}/all.forge", variables={"FORGE_KEY": hub.admin_key})
    link = hub.serve("export", "audit serve all.forge --listen 127.0.0.1:0")["dashboard"]
    monitor.other_origins.append(urljoin(link, "/"))
    log_in(page, hub.url, hub.admin_key)
    page.goto(link)
    expect(page.locator(".banner")).to_contain_text("Exported log")
    banner = page.locator(".banner")

    def go(text):
        page.get_by_label("Time or event index").fill(text)
        page.get_by_label("Time or event index").press("Enter")
        page.wait_for_load_state()

    for origin in (link, hub.url):
        page.goto(urljoin(origin, "/log?at=60"))
        job = hub.study.removeprefix("j")
        go(job)
        expect(page).to_have_url(re.compile(rf"/log\?at={job}$"))
        spelled = re.search(r"as of (.*) \(event", banner.inner_text())[1]
        go(spelled)
        expect(page).to_have_url(re.compile(r"/log\?at=\d{4}-"))
        expect(banner).to_contain_text(spelled)
        for text in ("1s", "0:00"):
            before = page.url
            go(text)
            expect(page).not_to_have_url(before)
            expect(page.get_by_role("alert")).to_have_count(0)
        for text, message in [("2999-01-01 9:30", "after the end of the log"), ("soon", "not a time")]:
            go(text)
            expect(page.get_by_role("alert")).to_contain_text(message)
            expect(page.get_by_label("Time or event index")).to_have_value(text)
        assert page.goto(urljoin(origin, "/jobs?at=2999-01-01")).status == 400
    hub.kill("export")
