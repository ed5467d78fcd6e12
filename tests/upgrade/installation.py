"""A cluster whose nodes and agents each have their own installed binary, which a test can replace."""

import os
import shutil
from pathlib import Path

from cluster import FORGE, Cluster, wait_until
from scenario import add_agents

OLD = FORGE
NEW = os.environ["NEW_FORGE"]
#: The path to the old release's Python package. A cluster's own variables would select this repository's package.
OLD_PYTHONPATH = os.environ["PYTHONPATH"]


class InstalledCluster(Cluster):
    def start(self, node_count):
        # The old release keeps the last of an even number of nodes from voting. The new one promotes it.
        is_even = node_count % 2 == 0
        super().start(node_count - 1 if is_even else node_count)
        if is_even:
            last = f"n{node_count}"
            self.add_node(last)
            wait_until(lambda: self.members().get(last, {}).get("role") == "follower", f"{last} to catch up")
        add_agents(self)

    def binary(self, name):
        path = Path("bin", name, "forge").absolute()
        if not path.exists():
            self.install(name, OLD)
        return path

    def install(self, name, binary):
        """Replace the binary as a package manager does, by renaming a file over it."""
        staged = Path("bin", name, "staged")
        staged.parent.mkdir(parents=True, exist_ok=True)
        try:
            os.link(binary, staged)
        except OSError:
            shutil.copy(binary, staged)
        staged.replace(staged.with_name("forge"))

    def release(self, binary):
        return self.forge("--version", binary=binary).split()[1]
