"""Uploads of large files, which the shim holds up halfway through their replication until a fault has struck."""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

import faults
from cluster import FORGE, WAIT_SECONDS_MAX, wait_until

MARKER = "middle of a replicated file"
#: How long a node that has the only complete copy gets to acknowledge it by mistake.
ALONE_SECONDS = 2


class Upload:
    """An upload to `origin`, of which the other nodes cannot write the second half until it is released."""

    def __init__(self, cluster, origin, megabytes):
        self._cluster = cluster
        half_bytes = megabytes * 500_000
        # The boundary between two writes may split one of the markers.
        self._contents = os.urandom(half_bytes) + MARKER.encode() * 100 + os.urandom(half_bytes)
        self._holds = {node: Path("shim/node", node, MARKER) for node in cluster.nodes if node != origin}
        for hold in self._holds.values():
            hold.parent.mkdir(exist_ok=True)
            hold.touch()
        Path("upload.in").write_bytes(self._contents)
        command = [FORGE, "blob", "put", "upload.in", "-o", "id", "--url", cluster.urls[origin]]
        cluster.spawn("upload", command, {"FORGE_WAIT_FOR_HUB": "1"})
        self._client = cluster.processes["upload"]
        #: The first node that reached the middle of the file.
        self.first_peer = wait_until(self._held_nodes, "a replication to be held")[0]
        (self.second_peer,) = self._holds.keys() - {self.first_peer}

    def _held_nodes(self):
        return [node for node, hold in self._holds.items() if hold.read_bytes()]

    def digest(self):
        """Return the digest that the client has printed, once the upload is acknowledged."""
        return Path("upload.out").read_text().strip()

    def _copy_count(self):
        copies = Path().glob(f"n?/blobs/??/{self.digest().removeprefix('blake3:')}")
        return sum(copy.read_bytes() == self._contents for copy in copies)

    def check_unacknowledged(self):
        with suppress(subprocess.TimeoutExpired):
            self._client.wait(ALONE_SECONDS)
        assert self._client.returncode is None, f"the upload exited with {self._client.returncode} before a quorum"

    def release(self):
        for hold in self._holds.values():
            hold.unlink()

    def check_acknowledged(self):
        assert self._client.wait(WAIT_SECONDS_MAX) == 0, self._cluster.log("upload")[-400:]
        count = self._copy_count()
        assert count >= 2, f"an acknowledged upload has {count} intact copies"

    def check_repaired(self):
        wait_until(lambda: self._copy_count() == 3, "an intact copy on every node")

    def delete(self):
        self._cluster.forge(f"blob delete {self.digest()} --yes")


#: Each fault, with its victim's position on the file's way through the nodes.
STRIKES = [
    (faults.killed, 0),
    (faults.killed, 1),
    (faults.killed, 2),
    (faults.frozen, 1),
    (faults.frozen, 2),
    (faults.cut_off, 1),
]


def strike_each_node(cluster, report):
    cluster.start(3)
    for fault, position in STRIKES:
        upload = Upload(cluster, "n1", megabytes=24)
        upload.check_unacknowledged()
        victim = ["n1", upload.first_peer, upload.second_peer][position]
        with fault(cluster, victim):
            report.note(f"{victim} {fault.__name__}")
            upload.release()
            # The other two nodes are a quorum, but the client knows only n1.
            if victim != "n1":
                upload.check_acknowledged()
        upload.check_acknowledged()
        report.note("acknowledged")
        cluster.wait_until_healthy()
        upload.check_repaired()
    drop_large_packets(cluster, report)


def drop_large_packets(cluster, report):
    """The relay and the push to n2 stall, and so does the fetch with which n3 repairs itself."""
    # A restart makes a node forget earlier stalls.
    for node in cluster.nodes:
        cluster.stop(node)
        cluster.resume(node)
        cluster.wait_until_healthy()
    Path("upload.in").write_bytes(os.urandom(5_000_000))
    with faults.large_packets_dropped(cluster):
        report.note("large packets dropped")
        cluster.stop("n3")
        digest = cluster.forge(f"blob put upload.in -o id --url {cluster.urls['n1']}").removeprefix("blake3:")
        warnings = cluster.get("/v1/cluster")["warnings"]
        assert "n1 and n2 stalled over TCP" in " ".join(warnings), warnings
        cluster.resume("n3")
        wait_until(Path("n3/blobs", digest[:2], digest).exists, "n3 to fetch the file")
