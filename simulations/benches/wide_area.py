"""Measures a cluster on an emulated wide-area network. Requires root, iproute2, curl and ffmpeg. Prints NDJSON.

    FORGE=target/dist/forge python simulations/benches/wide_area.py [tasks] [transfer] [traffic] [round_trips] [regions]

`regions` runs jobs and uploads on three distant nodes for MINUTES (default 10), and fails if there is an election or if
a result differs from that of a local cluster. It then kills the leader three times.
"""

import contextlib
import itertools
import json
import os
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from wan import MB, Host, WideAreaCluster, apart, random_file

HURRICANE = (Path(__file__).resolve().parents[2] / "hub/examples/hurricane.sh").read_text()
RTT_MS = 150
MINUTES = float(os.environ.get("MINUTES", 10))


def report(**figures):
    print(json.dumps({name: round(value, 2) if isinstance(value, float) else value for name, value in figures.items()}), flush=True)


def seconds(done):
    assert done.ok, done.said
    return done.seconds


def start(stack, *hosts):
    cluster = stack.enter_context(WideAreaCluster(*hosts))
    cluster.start(len(hosts))
    return cluster


def tasks(stack):
    """Compares the throughput of an agent with four CPUs nearby, far away, and far away with packet loss."""
    # The agent starts far away, because a connection whose round trip grows takes that for a queue.
    hub, agent = Host("tasks-hub"), Host("tasks-agent", rtt=RTT_MS)
    cluster = start(stack, hub)
    cluster.add_agent(agent.name, cpus=4)
    walls_by_job = {(600, 0.2, 10_000): [], (60, 2, 100_000): []}
    for agent.rtt, agent.loss in (RTT_MS, 0), (RTT_MS, 0.01), (0, 0):
        for (count, task_s, size), walls in walls_by_job.items():
            for task in range(count):
                random_file(f"in{count}/{task}", size)
            script = f'cp "$0" out; exec sleep {task_s}'
            run = hub.forge("run", "--each", f"f=@in{count}/*", "--output", "out", "--", "sh", "-c", script, "{f}", timeout=600)
            walls.append(seconds(run))
    for (count, task_s, size), (far, lossy, near) in walls_by_job.items():
        report(bench="tasks", count=count, task_s=task_s, bytes=size, near_s=near, far_share=near / far, lossy_share=near / lossy)


def transfer(stack):
    """Compares `forge blob put` and `get` with curl on one HTTP/1.1 connection."""
    hub, client = Host("transfer-hub"), Host("transfer-client", rtt=RTT_MS)
    cluster = start(stack, hub)
    curl = "curl", "-sSf", "--http1.1", "--cacert", cluster.ca, "-H", f"Authorization: Bearer {cluster.admin_key}"
    blobs = f"{cluster.urls['n1']}/v1/blobs"
    for size, mbits, client.loss in (100, None, 0), (100, 50, 0), (5, 50, 0.01):
        client.up = client.down = mbits
        random_file("ours", size * MB), random_file("theirs", size * MB)
        put = client.forge("blob", "put", "ours", "-o", "json")
        up, digest = seconds(put), json.loads(put.stdout)["digest"]
        curl_up = seconds(client.run(*curl, "-H", "Expect:", "-X", "POST", "-T", "theirs", blobs))
        down = seconds(client.forge("blob", "get", digest, f"copy-{mbits}-{size}"))
        curl_down = seconds(client.run(*curl, "-o", "theirs", f"{blobs}/{digest}"))
        ratios = dict(up_of_curl=up / curl_up, down_of_curl=down / curl_down)
        report(bench="transfer", mb=size, mbits=mbits, loss=client.loss, up_s=up, down_s=down, **ratios)


def traffic(stack):
    """Counts what the hub sends for a folder with one small file for each task, and for an agent's own output."""
    hub = Host("traffic-hub", mtu=9000)
    agents = [Host(name, mtu=9000) for name in ("north", "east", "south", "west")]
    cluster = start(stack, hub)
    for agent in agents:
        cluster.add_agent(agent.name, f"--region {agent.name}")

    def sent_mb(*options, script):
        before = hub.delivered_bytes
        seconds(hub.forge("run", *options, "--", "sh", "-c", script))
        return (hub.delivered_bytes - before) / MB

    for number in range(160):
        random_file(f"scans/{number}", 100_000)
    folder = sent_mb("--each", "scan=@scans/*", script="cksum scans/* && sleep 0.2") / 16
    sent_mb("--region", "west", "--output", "part", script=f"head -c {20 * MB} /dev/urandom > part")
    # The output has to outlast the agent's next question about deleted blobs.
    time.sleep(15)
    output = sent_mb("--region", "west", "--after", "last=in", script="tar c in | cksum") / 20
    report(bench="traffic", folder_crossings=folder, own_output_crossings=output)
    assert folder < 1.5 and output < 0.1, (folder, output)


def round_trips(stack):
    """Divides the wall time of a small `forge run` by the delay. In the first run, the agent has no HTTPS connection yet."""
    hub, agent, client = Host("trips-hub"), Host("trips-agent", rtt=RTT_MS), Host("trips-client", rtt=RTT_MS)
    cluster = start(stack, hub)
    cluster.add_agent(agent.name)
    counts = []
    for _ in range(6):
        random_file("small", 1000)
        run = client.forge("run", "--input", "small", "--output", "copy", "--", "sh", "-c", "cp small copy; echo copied")
        counts.append(seconds(run) * 1000 / RTT_MS)
        assert run.stdout == "copied\n" and Path("copy").read_bytes() == Path("small").read_bytes()
    report(bench="round trips", first=counts[0], median=statistics.median(counts[1:]))


def built_in_jobs(host):
    """Creates the inputs of one job of each kind, and returns their arguments."""
    import netCDF4
    import numpy as np

    rng = np.random.default_rng(1)
    np.save("A", rng.standard_normal((600, 600)))
    with netCDF4.Dataset("field.nc", "w") as file:
        for name, length in ("time", 120), ("lat", 46), ("lon", 90):
            file.createDimension(name, length)
        file.createVariable("lat", "f8", ("lat",))[:] = np.linspace(90, -90, 46)
        field = rng.standard_normal((120, 3)) * [8, 4, 2] @ rng.standard_normal((3, 46 * 90))
        file.createVariable("t", "f4", ("time", "lat", "lon"))[:] = field.reshape(120, 46, 90)
    seconds(host.sh(HURRICANE.partition("id=$(")[0]))
    seconds(host.sh("ffmpeg -v error -f lavfi -i testsrc2=s=320x240:r=25:d=20 -c:v libx264 -g 50 in.mp4"))
    return [
        "monte_carlo model=pi samples=1e8 seed=1",
        "blas op=gemm dtype=f64 A=@A.npy B=@A.npy",
        "climate_pca members=@field.nc layout=netcdf var=t lat=from_file modes=3",
        "cat_model tracks=@andrew.csv exposure=@towns.csv members=99 years=30 years_simulated=50000 seed=1",
        "ffmpeg input=@in.mp4 video.codec=libx264 video.args.preset=veryfast container=mp4",
    ]


def digest_of(host, job):
    done = host.forge("submit", *job.split(), "-o", "id", timeout=600)
    assert done.ok, (job, done.said)
    return host.json("job", "show", done.stdout.strip())["result"]["digest"]


def regions(stack):
    hub, agent = Host("local_hub"), Host("local-agent")
    cluster = start(stack, hub)
    cluster.add_agent(agent.name, cpus=2)
    expected = {job: digest_of(hub, job) for job in built_in_jobs(hub)}
    cluster.kill_all()
    inputs = cluster.folder

    nodes = [Host(f"n{number}", down=50, up=50, loss=0.005) for number in (1, 2, 3)]
    direct, tunnelled, client = Host("direct"), Host("tunnelled"), Host("client")
    tunnelled.udp = False
    sites = list(zip(nodes, (client, direct, tunnelled)))
    for one, other, rtt in (0, 1, 80), (1, 2, 120), (0, 2, 150):
        for a, b in itertools.product(sites[one], sites[other]):
            apart(a, b, rtt)
    cluster = start(stack, *nodes)
    cluster.add_agent("direct", cpus=2)
    cluster.add_agent("tunnelled", cpus=2)
    os.chdir(inputs)
    term, end = client.json("cluster", "status")["term"], time.monotonic() + 60 * MINUTES

    def repeat(action):
        results = [action()]
        while time.monotonic() < end:
            results.append(action())
        return results

    def upload():
        random_file("upload", 20 * MB)
        return seconds(client.forge("blob", "put", "upload", timeout=600))

    def write():
        return seconds(client.forge("project", "credits", "default", "1"))

    with ThreadPoolExecutor() as pool:
        uploads, writes = pool.submit(repeat, upload), pool.submit(repeat, lambda: time.sleep(1) or write())
        rounds = repeat(lambda: {job: digest_of(client, job) for job in expected})
    elections, agents = client.json("cluster", "status")["term"] - term, client.json("agent", "list")["data"]
    report(
        bench="regions", minutes=MINUTES, elections=elections, jobs=5 * len(rounds), uploads=len(uploads.result()),
        upload_median_s=statistics.median(uploads.result()), write_median_s=statistics.median(writes.result()),
        write_max_s=max(writes.result()), agents=[{name: agent[name] for name in ("node", "tunnelled", "accepted")} for agent in agents],
    )
    assert elections == 0 and all(digests == expected for digests in rounds), (elections, expected, rounds)
    assert any(agent["tunnelled"] and agent["accepted"] for agent in agents), agents

    gaps = []
    for _ in range(3):
        leader = cluster.leader()
        cluster.kill(leader)
        gaps.append(round(write(), 2))
        cluster.resume(leader)
        cluster.wait_until_healthy(180)
    report(bench="failover", write_after_kill_s=gaps)


for bench in (tasks, transfer, traffic, round_trips, regions):
    if bench.__name__ in (sys.argv[1:] or [bench.__name__]):
        with contextlib.ExitStack() as stack:
            bench(stack)
