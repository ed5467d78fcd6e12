"""The faults. Each context manager injects one into a process or a node, and repairs it at the end."""

import errno
import os
import shutil
import signal
from contextlib import contextmanager
from pathlib import Path

from isolated import system

#: An outage of this length exceeds an agent's timeout, a short task's grace period and the term of its lease.
OUTAGE_SECONDS = 40


@contextmanager
def stopped(cluster, name):
    cluster.processes[name].terminate()
    yield
    cluster.respawn(name)


@contextmanager
def killed(cluster, name):
    cluster.processes[name].kill()
    yield
    cluster.respawn(name)


@contextmanager
def frozen(cluster, name):
    cluster.processes[name].send_signal(signal.SIGSTOP)
    yield
    cluster.processes[name].send_signal(signal.SIGCONT)


@contextmanager
def cut_off(cluster, node):
    """Drop a node's packets on arrival, so that no sender gets an error."""
    rules = [f"INPUT {side} {cluster.address(node)} -j DROP" for side in ("--source", "--destination")]
    with _firewall(rules):
        yield


@contextmanager
def link_cut(cluster, one, other):
    """Drop the packets between two nodes, in both directions."""
    ends = [cluster.address(one), cluster.address(other)]
    with _firewall([f"INPUT --source {source} --destination {to} -j DROP" for source, to in (ends, ends[::-1])]):
        yield


@contextmanager
def _firewall(rules):
    for rule in rules:
        system(f"iptables -w --append {rule}")
    yield
    for rule in rules:
        system(f"iptables -w --delete {rule}")


@contextmanager
def large_packets_dropped(cluster):
    """Drop large TCP packets between the nodes, as a tunnel with too small an MTU does."""
    drop = "-m length --length 1401:65535 -j DROP"
    rules = [f"INPUT -p tcp {side} {cluster.port + 2} {drop}" for side in ("--sport", "--dport")]
    with _firewall(rules):
        yield


@contextmanager
def disk_full(node, name="filler"):
    """Take the last byte of a node's disk, as another program might."""
    assert os.path.ismount(node), f"{node} has no disk of its own"
    filler = Path(node, name)
    # The node releases a portion of its reserve as the disk fills up. Writing until the first error would take that
    # portion too, but only in runs where the node is quicker than this loop.
    remaining_bytes = shutil.disk_usage(node).free
    with filler.open("wb", buffering=0) as file:
        try:
            while remaining_bytes:
                remaining_bytes -= file.write(bytes(min(remaining_bytes, 1 << 20)))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
    yield
    filler.unlink()


@contextmanager
def disk_hanging(node):
    marker = Path(f"shim/node/{node}.hang")
    marker.touch()
    yield
    marker.unlink()


@contextmanager
def disks_slow(seconds):
    """Make every sync on every node take this long."""
    os.symlink(str(seconds), "shim/node/sync")
    yield
    os.unlink("shim/node/sync")


def step_clocks(seconds):
    """Set the wall clocks of all nodes this far ahead."""
    os.symlink(str(seconds), "shim/node/clock")


def transfer_leadership(cluster):
    successor = cluster.nodes[cluster.nodes.index(cluster.leader()) - 1]
    cluster.forge(f"cluster set --leader {successor}")
