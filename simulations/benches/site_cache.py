"""Tests hub/packaging/site-cache.conf with four agents behind a thin link. Requires root, iproute2, nginx, curl and OpenSSL.

    FORGE=target/dist/forge python simulations/benches/site_cache.py

Prints how often each input crossed the link as NDJSON, and fails if that exceeds its limit. The agents can also reach the
hub directly, so an agent that avoids the cache shows in the figures.
"""

import atexit
import hashlib
import json
import os
import re
import shutil
import time
from pathlib import Path

import nginx
from wan import MB, Host, WideAreaCluster, random_file

from cluster import ROOT, wait_until

RECIPE = (ROOT / "hub/packaging/site-cache.conf").read_text()
MBITS = 50
RTT_MS = 40
#: An agent goes back to the cache within this time after a failure.
RETURN_SECONDS = 60

hub = Host("hub", rtt=RTT_MS, up=MBITS, down=MBITS, mtu=9000)
site = Host("site", mtu=9000)
agents = [Host(name, mtu=9000) for name in ("north", "east", "south", "west")]
url = f"https://{site.ip}:8443"


def status(path):
    return site.run("curl", "-s", "--cacert", nginx.CERTIFICATE, "-o", os.devnull, "-w", "%{http_code}", url + path).stdout


def start_cache():
    cluster.spawn("site", command)
    wait_until(lambda: status("/livez") == "200", "nginx to start")


def sha256(file):
    return hashlib.sha256(Path(file).read_bytes()).hexdigest()


def submit(agent, file):
    done = hub.forge("run", "--region", agent.name, "--input", file, "--detach", "-o", "id", "--", "sha256sum", file)
    assert done.ok, done.said
    return done.stdout.strip()


def draw(case, file, readers, crossings_max, meanwhile=lambda: None):
    """Has each of the readers hash a file at the same time."""
    before = hub.delivered_bytes
    started = time.monotonic()
    jobs = [submit(agent, file) for agent in readers]
    meanwhile()
    expected = sha256(file)
    for job in jobs:
        done = hub.forge("job", "wait", job, timeout=300)
        assert done.ok and expected in hub.forge("logs", job).stdout, (case, done.said)
    size = os.path.getsize(file)
    crossings = (hub.delivered_bytes - before) / size
    figures = dict(case=case, mb=size // MB, crossings=round(crossings, 2), seconds=round(time.monotonic() - started))
    print(json.dumps({"bench": "site cache"} | figures), flush=True)
    assert crossings <= crossings_max, figures


def entries():
    return {path for path in Path("nginx/cache").rglob("*") if path.is_file()}


def corrupt_largest(paths):
    with max(paths, key=os.path.getsize).open("r+b") as entry:
        entry.seek(-100, os.SEEK_END)
        entry.write(bytes(100))


cluster = WideAreaCluster(hub)
atexit.register(cluster.close)
cluster.start()
recipe = RECIPE.replace("hub.example.org:", f"{hub.ip}:").replace("hub.example.org", "localhost")
recipe = recipe.replace("access_log off;", "")
command = nginx.prepare(recipe.replace("/var/cache/forge", "cache"), site.ip)
shutil.copy(cluster.ca, "nginx/forge-ca.pem")
start_cache()
for agent in agents:
    cluster.add_agent(agent.name, f"--region {agent.name} --hub {url}", variables={"SSL_CERT_FILE": os.path.abspath(nginx.CERTIFICATE)})

random_file("large", 200 * MB)
draw("four agents", "large", agents, 1.2)

signed = re.findall(r'"GET (/v1/blobs/[^/ ]+) HTTP/1.1" 206 \d{6}', Path("nginx/access.log").read_text())[-1]
for case, path in ("an ended lease", signed), ("no signature", signed.partition("&sig=")[0]):
    assert status(path) in ("401", "403"), (case, status(path))

random_file("rotten", 10 * MB)
others = entries()
draw("first reader", "rotten", agents[:1], 1.2)
corrupt_largest(entries() - others)
draw("corrupt entry", "rotten", agents[1:2], 1.2)
draw("repaired entry", "rotten", agents[2:], 0.1)

# Small files are verified in another way than large ones. The second agent finds one of them corrupt.
for number in range(4):
    random_file(f"pack/{number}", 100_000)
others = entries()
for agent in agents[:2]:
    done = hub.forge("run", "--region", agent.name, "--each", "f=@pack/*", "--", "sha256sum", "{f}")
    logs = hub.forge("logs", "last").stdout
    assert done.ok and all(sha256(file) in logs for file in Path("pack").iterdir()), (done.said, logs)
    corrupt_largest(entries() - others)

# The cache fetches with the URL of the first task, which the hub stops honouring.
random_file("abandoned", 50 * MB)
start = hub.delivered_bytes
first = submit(agents[0], "abandoned")
wait_until(lambda: hub.delivered_bytes > start + MB)
draw("first reader cancelled", "abandoned", agents[1:], 1.5, lambda: hub.forge("cancel", first))

cluster.stop("site")
random_file("direct", 5 * MB)
draw("cache down", "direct", agents, 5)
start_cache()
time.sleep(RETURN_SECONDS)
random_file("later", 20 * MB)
draw("cache back", "later", agents, 1.2)
