"""The REST API in a browser: its reference, and a page on another origin."""

import contextlib
import http.server
import threading

from playwright.sync_api import expect

from cluster import Cluster

# Submits a job and follows it. Returns the states that it has seen and a header of the response, or the error.
APPLICATION = """async ([url, key]) => {
  const headers = {Authorization: `Bearer ${key}`, "Content-Type": "application/json", "Idempotency-Key": crypto.randomUUID()};
  const body = JSON.stringify({kind: "monte_carlo", spec: {model: "pi", samples: 100000}});
  try {
    const submitted = await fetch(`${url}/v1/jobs`, {method: "POST", headers, body});
    const stream = await fetch(`${url}/v1/jobs/${(await submitted.json()).id}/watch`, {headers});
    const lines = (await stream.text()).split("\\n").filter(line => line.startsWith("data: "));
    return {state: JSON.parse(lines.at(-1).slice(6)).state, node: submitted.headers.get("Forge-Node")};
  } catch (error) {
    return {error: error.name};
  }
}"""
READ_WITH_COOKIE = "url => fetch(url, {credentials: 'include'}).then(response => response.status, error => error.name)"


def reference(page, hub, screenshots):
    """Reads the reference, and sends a request from it. The monitor fails the test if another host is contacted."""
    page.set_viewport_size({"width": 1440, "height": 1000})
    page.goto(f"{hub.url}/docs")
    expect(page.get_by_role("heading", name="Quick start")).to_be_visible()
    if screenshots:
        page.screenshot(path=screenshots / "reference.png")
    page.goto(f"{hub.url}/docs#tag/cluster/GET/version")
    page.get_by_role("button", name="Test Request (get /version)").click()
    with page.expect_response(f"{hub.url}/version") as sent:
        page.get_by_role("button", name="Send").first.click()
    assert sent.value.status == 200


class EmptyPage(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def site():
    """Serves an empty page, and yields its origin."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def cross_origin(browser, closed_hub):
    """Checks that a page can use the API only if its origin is listed, and never the dashboard's cookie.

    The page has its own context, because the browser reports each refusal as an error.
    """
    with site() as listed, site() as unlisted, Cluster() as cluster, browser.new_context() as context:
        ready = cluster.start_dev(f"--agents 1 --cors-origin {listed}")
        page = context.new_page()
        # Cookies do not depend on the port, so the browser would send this one from the other origins too.
        page.goto(f"{ready['url']}/login")
        page.get_by_label("API key").fill(ready["key"])
        page.get_by_role("button", name="Log in").click()
        expect(page.get_by_role("navigation", name="Main")).to_be_visible()

        page.goto(unlisted)
        assert page.evaluate(APPLICATION, [ready["url"], ready["key"]]) == {"error": "TypeError"}
        assert cluster.json("jobs")["data"] == []
        page.goto(listed)
        assert page.evaluate(APPLICATION, [ready["url"], ready["key"]]) == {"state": "succeeded", "node": "n1"}
        assert page.evaluate(APPLICATION, [closed_hub.url, closed_hub.key]) == {"error": "TypeError"}
        for path in ("/jobs", "/v1/jobs"):
            assert page.evaluate(READ_WITH_COOKIE, ready["url"] + path) == "TypeError", path
