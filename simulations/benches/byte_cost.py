"""Compares a node's CPU time for receiving and serving 1 GB with that of nginx, plus hashing it twice.

    FORGE=target/dist/forge python byte_cost.py

Requires Linux, nginx, b3sum, curl and OpenSSL. Both servers use TLS 1.3 and HTTP/1.1, and have curl as their client. Only
the node syncs the file. Prints the medians of five rounds as JSON, and fails if `ratio` exceeds 1.5.
"""

import filecmp
import json
import os
import resource
import socket
import statistics
import subprocess

import nginx
from rig import cpu_seconds, node

MEGABYTES = 1000
ROUNDS = int(os.environ.get("ROUNDS", 5))
RATIO_MAX = 1.5
SERVER = """
server {
    listen 127.0.0.1:%d ssl;
    ssl_protocols TLSv1.3;
    ssl_certificate site.pem;
    ssl_certificate_key site.key;
    client_max_body_size 0;
    root files;
    dav_methods PUT;
    create_full_put_path on;
}
"""


def hash_input():
    """Returns the digest of the input, and the CPU time of hashing it, without that of reading it."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN).ru_utime
    digest = subprocess.check_output("b3sum --num-threads 1 --no-mmap --no-names input".split(), text=True).strip()
    return f"blake3:{digest}", resource.getrusage(resource.RUSAGE_CHILDREN).ru_utime - before


def round_trip(pid, url, *options):
    """Uploads the input and downloads it again. Returns the server's CPU time for each direction."""
    seconds = []
    for direction in ("--upload-file", "input"), ("--output", "copy"):
        before = cpu_seconds(pid)
        curl = "curl", "-sSf", "--http1.1", "--retry", "3", "--retry-connrefused"
        subprocess.run([*curl, *options, *direction, url], stdout=subprocess.DEVNULL, check=True)
        seconds.append(cpu_seconds(pid) - before)
    assert filecmp.cmp("input", "copy", shallow=False)
    os.remove("copy")
    return seconds


def measure():
    with node() as cluster:
        with open("input", "wb") as file:
            file.writelines([os.urandom(1_000_000)] * MEGABYTES)
        digest, hash_s = hash_input()
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        with subprocess.Popen(nginx.prepare(SERVER % port, "127.0.0.1")) as server:
            try:
                nginx_in_s, nginx_out_s = round_trip(server.pid, f"https://127.0.0.1:{port}/input", "--cacert", nginx.CERTIFICATE)
            finally:
                server.terminate()
        url = cluster.urls["n1"].replace("http:", "https:") + f"/v1/blobs/{digest}?project=demo"
        access = "--cacert", cluster.ca, "--oauth2-bearer", cluster.admin_key
        hub_in_s, hub_out_s = round_trip(cluster.processes["dev"].pid, url, *access)
    ratio = (hub_in_s + hub_out_s) / (nginx_in_s + nginx_out_s + 2 * hash_s)
    return dict(hub_in_s=hub_in_s, hub_out_s=hub_out_s, nginx_in_s=nginx_in_s, nginx_out_s=nginx_out_s, hash_s=hash_s, ratio=ratio)


rounds = [measure() for _ in range(ROUNDS)]
figures = {name: round(statistics.median(each[name] for each in rounds), 2) for name in rounds[0]}
print(json.dumps({"bench": "byte cost"} | figures | {"ratios": [round(each["ratio"], 2) for each in rounds]}), flush=True)
assert figures["ratio"] <= RATIO_MAX, figures
