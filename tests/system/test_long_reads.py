"""Reads that take many pages or a long time are complete, and hold up nobody else."""

import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest
from cluster import Cluster
from rest import Rest

#: More than one user and one project may have reading history at once.
STALLED_STREAMS = 20


def null_job(shards):
    return {"kind": "null", "spec": {"shards": shards}}


@pytest.fixture(scope="module")
def api():
    with Cluster() as cluster:
        ready = cluster.start_dev("--agents 2 --cpus 2")
        admin = Rest(ready["url"], ready["key"])
        yield Rest(ready["url"], admin.send("POST", "/v1/keys", {"label": "ada", "project": "demo"}).json["key"])


def pages(api, path):
    page = api.get(path).json
    yield page["data"]
    while token := page.get("next_page_token"):
        page = api.get(f"{path}&page_token={token}").json
        yield page["data"]


def test_each_page_of_a_large_job_has_the_attempts_of_its_shards(api):
    job = api.submit(null_job(3000))
    path = f"/v1/jobs/{job}/shards?limit=170"
    while api.get(f"/v1/jobs/{job}").json["state"] not in ("succeeded", "failed"):
        api.get(f"{path}&order=desc")  # The node notes the places of events while more are added.

    shards = [shard for page in pages(api, path) for shard in page]
    assert [shard["id"] for shard in shards] == [f"{job}.{number}" for number in range(3000)]
    for shard in shards:
        outcomes = [attempt["outcome"] for attempt in shard["attempts"]]
        assert shard["attempts_complete"] and "accepted" in outcomes and None not in outcomes, shard
    assert [shard for page in pages(api, f"{path}&order=desc") for shard in page] == shards[::-1]
    # A filtered page has a window of the whole job, so it reads all of the job's events.
    assert next(pages(api, f"{path}&begun=true&order=desc")) == shards[:-171:-1]


def test_streams_that_nobody_reads_do_not_hold_up_another(api):
    labelled = null_job(1) | {"labels": {f"label{number}": "x" * 200 for number in range(60)}}
    with ThreadPoolExecutor(8) as pool:
        *_, last = pool.map(lambda _: api.run(labelled)["id"], range(150))
    address = urlsplit(api.url)
    request = f"GET /v1/events HTTP/1.1\r\nHost: {address.netloc}\r\nAccept: text/event-stream\r\n"
    with contextlib.ExitStack() as stack:
        for _ in range(STALLED_STREAMS):
            stalled = stack.enter_context(socket.socket())
            stalled.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            stalled.connect((address.hostname, address.port))
            stalled.sendall(f"{request}Authorization: Bearer {api.key}\r\n\r\n".encode())
            assert stalled.recv(12) == b"HTTP/1.1 200"

        watch = f"/v1/events?subject={last}&until=terminal"
        with api.open("GET", watch, headers={"Accept": "text/event-stream"}) as stream:
            assert b"event: job.succeeded" in stream.read()
