"""A cluster that has network and mount namespaces of its own, and whose processes obey `shim.c`."""

import os
import shlex
import subprocess
from pathlib import Path

from cluster import Cluster

HERE = Path(__file__).resolve().parent


def system(line):
    subprocess.run(shlex.split(line), check=True)


class IsolatedCluster(Cluster):
    def __init__(self):
        assert "ISOLATE" in os.environ, "start this with check.sh, which isolates its mounts and firewall rules"
        super().__init__(port=7400)
        self._mounts = []
        system("ip link set lo up")
        subprocess.run(["cc", "-O1", "-U_FORTIFY_SOURCE", "-shared", "-fPIC", "-oshim.so", HERE / "shim.c"], check=True)

    def close(self):
        super().close()
        for folder in self._mounts:
            system(f"umount --lazy {folder}")

    def start(self, node_count, settings="", disk=None):
        """Start the cluster. With `disk`, each node gets a file system of that size."""
        if disk:
            for number in range(1, node_count + 1):
                Path(f"n{number}").mkdir()
                system(f"mount -t tmpfs -o size={disk},mode=700 none n{number}")
                self._mounts.append(f"n{number}")
        super().start(node_count, settings)

    def environment(self, role):
        """Load the shim, which obeys the folder `shim/ROLE`."""
        shim = Path("shim", role).absolute()
        shim.mkdir(parents=True, exist_ok=True)
        return os.environ | {"LD_PRELOAD": os.path.abspath("shim.so"), "OUTAGE_SHIM": str(shim)}
