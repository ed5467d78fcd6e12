"""A local network on one machine: a network namespace for each host, with a full-duplex link to one bridge.

The kernel moves the packets, so CPU times are meaningful, unlike with wan.py. Links have a rate, but no delay.
Needs root, iproute2 and nsenter. The namespaces vanish with the cluster.
"""

import ctypes
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from rig import Cluster

CLONE_NEWNET = 0x40000000
OWN_NAMESPACE = "/proc/thread-self/ns/net"


def _unshare():
    if ctypes.CDLL(None).unshare(CLONE_NEWNET) != 0:
        sys.exit("cannot run the benchmark: needs network namespaces")
    return os.open(OWN_NAMESPACE, os.O_RDONLY)


class LocalAreaCluster(Cluster):
    """The current cluster. Each process runs on the host of the same name, and this one on the host `client`."""

    port = 7400

    def __init__(self, binary, hosts):
        super().__init__()
        self.make_current()
        self.hosts = ["client", *hosts]
        self._binary = binary
        self._namespaces = {}
        self._add_namespace("switch")
        self._sh("switch", "ip link add name lan up type bridge")
        for host in self.hosts:
            self._add_namespace(host)
            self._sh("switch", f"ip link add name {host} up master lan type veth peer eth0 netns {self._path(host)}")
            self._sh(host, f"ip link set lo up; ip link set eth0 up; ip addr add {self.address(host)}/24 dev eth0")
        original = self.enter_context(open(OWN_NAMESPACE))
        self.callback(ctypes.CDLL(None).setns, original.fileno(), CLONE_NEWNET)
        assert ctypes.CDLL(None).setns(self._namespaces["client"], CLONE_NEWNET) == 0

    def _add_namespace(self, host):
        # Only the calling thread enters a new namespace.
        with ThreadPoolExecutor(1) as thread:
            self._namespaces[host] = thread.submit(_unshare).result()
        self.callback(os.close, self._namespaces[host])

    def _path(self, host):
        return f"/proc/{os.getpid()}/fd/{self._namespaces[host]}"

    def _sh(self, host, script):
        return subprocess.check_output([*self.launcher(host), "sh", "-ec", script])

    def address(self, node):
        return f"10.79.0.{self.hosts.index(node) + 1}"

    def binary(self, name):
        return self._binary

    def launcher(self, name):
        if name is None:
            return []
        return ["nsenter", f"--net={self._path(name)}"]

    def limit(self, host, mbit_per_s):
        """Limits each direction of a host's link."""
        bucket = f"root tbf rate {mbit_per_s}mbit burst 128k latency 20ms"
        self._sh(host, f"tc qdisc replace dev eth0 {bucket}")
        self._sh("switch", f"tc qdisc replace dev {host} {bucket}")

    def link_bytes(self):
        """Returns the bytes that each host has sent, and those that it has received."""
        ports = {port["ifname"]: port["stats64"] for port in json.loads(self._sh("switch", "ip -json -stats link"))}
        sent = {host: ports[host]["rx"]["bytes"] for host in self.hosts}
        received = {host: ports[host]["tx"]["bytes"] for host in self.hosts}
        return sent, received
