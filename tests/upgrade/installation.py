"""A cluster whose nodes and agents each have their own installed binary, which a test can replace."""

import os
import shutil
from pathlib import Path

from cluster import FORGE, Cluster
from scenario import add_agents

OLD = FORGE
NEW = os.environ["NEW_FORGE"]
#: The path to the old release's Python package. A cluster's own variables would select this repository's package.
OLD_PYTHONPATH = os.environ["PYTHONPATH"]


class InstalledCluster(Cluster):
    def start(self, node_count):
        super().start(node_count)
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
