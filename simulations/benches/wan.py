"""A wide-area network on one machine: a network namespace for each host, joined by a router in a thread of this process.

Needs root, /dev/net/tun, iproute2, nsenter and $FORGE. No packet can leave the namespaces, which vanish with the script.

    hub, far = Host("hub"), Host("far", rtt=150, loss=0.01, down=20, up=5)   # ms, each way, Mbit/s
    with WideAreaCluster(hub) as cluster:
        cluster.start()
        cluster.add_agent("far", cpus=4)
        hub.forge("run", "--", "true")

A host's attributes can be changed at any time. `apart(a, b, ms)` sets the round trip of one pair.
"""

import ctypes
import fcntl
import heapq
import itertools
import json
import os
import random
import select
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from rig import FORGE, Cluster

MB = 1_000_000
QUEUE_SECONDS = 0.2  # a limited link drops what would have to wait longer

_by_address, _by_tun, _rtts, _by_name = {}, {}, {}, {}
_poll, _numbers = select.epoll(), itertools.count(1)


class Host:
    """`offline` drops all packets, `udp=False` drops UDP, and `only` lists the hosts that this one may talk to."""

    def __init__(self, name, rtt=0, loss=0, down=None, up=None, mtu=1500, tcp="cubic"):
        self.name, self.rtt, self.loss, self.down, self.up, self.tcp = name, rtt, loss, down, up, tcp
        self.offline, self.udp, self.only, self.ip, self._busy = False, True, None, None, {"up": 0, "down": 0}
        self.delivered_bytes = 0  # from this host to all others, with headers
        with ThreadPoolExecutor(1) as thread:  # only the calling thread enters the namespace
            thread.submit(self._create).result()
        self.sh(f"ip link set lo up && ip link set wan mtu {mtu} txqueuelen 10000 up")
        self.new_address()
        _by_tun[self._tun] = self
        _by_name[name] = self
        _poll.register(self._tun, select.EPOLLIN)

    def _create(self):
        if ctypes.CDLL(None).unshare(0x40000000):
            cannot("needs network namespaces")
        self._namespace = f"/proc/{os.getpid()}/fd/{os.open('/proc/thread-self/ns/net', os.O_RDONLY)}"
        self._tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(self._tun, 0x400454CA, struct.pack("16sH22x", b"wan", 0x1001))

    def enter(self):
        """Moves the calling thread to this host."""
        with open(self._namespace) as namespace:
            if ctypes.CDLL(None).setns(namespace.fileno(), 0):
                cannot("needs network namespaces")

    def new_address(self):
        _by_address.pop(self.ip and socket.inet_aton(self.ip), None)
        self.ip = f"10.78.0.{next(_numbers)}"
        _by_address[socket.inet_aton(self.ip)] = self
        self.sh(f"ip -4 addr flush wan; ip addr add {self.ip} dev wan; ip route add 10.78.0.0/24 dev wan congctl {self.tcp}")

    def _argv(self, argv):
        return ["nsenter", f"--net={self._namespace}", *map(str, argv)]

    def run(self, *argv, timeout=120):
        """Returns the finished process, with `ok`, `seconds` and `said` (the end of stderr) added."""
        began = time.monotonic()
        done = subprocess.run(self._argv(["timeout", "-k3", timeout, *argv]), text=True,
                              stdin=subprocess.DEVNULL, capture_output=True)
        done.ok, done.seconds, done.said = done.returncode == 0, time.monotonic() - began, " ".join(done.stderr.split())[-400:]
        return done

    def sh(self, script, **options):
        return self.run("sh", "-c", script, **options)

    def forge(self, *argv, **options):
        return self.run(FORGE, *argv, **options)

    def json(self, *argv, **options):
        done = self.forge(*argv, "-o", "json", **options)
        # `forge cluster status` prints a status even if its exit code says that the cluster needs attention.
        return json.loads(done.stdout) if done.ok or (argv[:2] == ("cluster", "status") and done.stdout) else {}


def _arrival(a, b, packet, at, chance):
    """Returns when a packet from a reaches b, or None if it is dropped."""
    for host, other in (a, b), (b, a):
        if host.offline or (packet[9] == 17 and not host.udp) or (host.only and other not in host.only):
            return None
        if host.loss and chance() < host.loss:
            return None
    for host, way, rate in (a, "up", a.up), (b, "down", b.down):
        if rate:
            if host._busy[way] - at > QUEUE_SECONDS:
                return None
            at = host._busy[way] = max(at, host._busy[way]) + len(packet) * 8 / rate / 1e6
    return at + _rtts.get((a, b), a.rtt + b.rtt) / 2000


def _route():
    waiting, order, chance = [], itertools.count(), random.Random(1).random
    while True:
        for tun, _ in _poll.poll(max(0, waiting[0][0] - time.monotonic()) if waiting else 0.1):
            for _ in range(64):
                try:
                    packet = os.read(tun, 65536)
                except BlockingIOError:
                    break
                a, b = _by_tun[tun], packet[0] == 0x45 and _by_address.get(packet[16:20])
                if b and (due := _arrival(a, b, packet, time.monotonic(), chance)):
                    a.delivered_bytes += len(packet)
                    heapq.heappush(waiting, (due, next(order), b._tun, packet))
        now = time.monotonic()
        while waiting and waiting[0][0] <= now:
            due, _, tun, packet = heapq.heappop(waiting)
            os.write(tun, packet)


def apart(a, b, rtt):
    _rtts[a, b] = _rtts[b, a] = rtt


class WideAreaCluster(Cluster):
    """The current cluster. Its nodes run on `hosts`, and any other process runs on the host of the same name."""

    port = 7400

    def __init__(self, *hosts):
        super().__init__()
        self.make_current()
        self._hosts = {f"n{number}": host for number, host in enumerate(hosts, start=1)}

    def address(self, node):
        return self._hosts[node].ip

    def launcher(self, name):
        hosts = _by_name | self._hosts
        return hosts[name or "n1"]._argv([])

    def add_agent(self, name, options="", cpus=1, variables=None):
        super().add_agent(name, f"--memory {2 * cpus}GiB --disk {8 * cpus}GiB {options}", cpus, variables=variables)


def random_file(path, size):
    os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
    with open(path, "wb") as file:
        file.write(os.urandom(size))


def cannot(why):
    sys.exit(f"cannot run the benchmark: {why}")


signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
threading.Thread(target=_route, daemon=True).start()
