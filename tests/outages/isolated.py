"""A cluster that has network and mount namespaces of its own, and whose processes obey `shim.c`."""

import os
import shlex
import string
import subprocess
from pathlib import Path

from cluster import Cluster
from scenario import add_agents

HERE = Path(__file__).resolve().parent


def system(line):
    subprocess.run(shlex.split(line), check=True)


class IsolatedCluster(Cluster):
    port = 7400

    def __init__(self, folder):
        assert "ISOLATE" in os.environ, "start this with check.sh, which isolates its mounts and firewall rules"
        super().__init__(folder)
        self.variables.update(AWS_ACCESS_KEY_ID="test", AWS_SECRET_ACCESS_KEY="test")
        system("ip link set lo up")
        compiler = ["cc", "-O1", "-U_FORTIFY_SOURCE", "-shared", "-fPIC"]
        subprocess.run([*compiler, "-o", self.folder / "shim.so", HERE / "shim.c"], check=True)

    def start(self, node_count, settings="", disk=None):
        """Start the nodes and two agents. With `disk`, each node gets a file system of that size."""
        if disk:
            for number in range(1, node_count + 1):
                Path(f"n{number}").mkdir()
                system(f"mount -t tmpfs -o size={disk},mode=700 none n{number}")
                self.callback(system, f"umount --lazy n{number}")
        super().start(node_count, settings)
        add_agents(self)

    def address(self, node):
        """Give each node its own address, so that a firewall rule can cut it off."""
        return f"127.0.1.{node[1:]}"

    def launcher(self, name):
        """Load the shim, which obeys the folder `shim/ROLE`."""
        if name is None:
            return []
        role = {"n": "node", "a": "agent"}.get(name.rstrip(string.digits), "client")
        shim = self.folder / "shim" / role
        shim.mkdir(parents=True, exist_ok=True)
        return ["env", f"LD_PRELOAD={self.folder}/shim.so", f"OUTAGE_SHIM={shim}", f"OUTAGE_NAME={name}"]
