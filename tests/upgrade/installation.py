"""A cluster whose nodes and agents each have their own installed binary, which a test can replace."""

import os
import random
import shutil
from pathlib import Path

from cluster import FORGE, Cluster, wait_for

OLD = FORGE
NEW = os.environ["NEW_FORGE"]


class InstalledCluster(Cluster):
    def __init__(self):
        # These ports are below the range that the kernel hands out.
        super().__init__(port=random.randrange(20_000, 30_000))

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

    def stop(self, name):
        self.processes[name].terminate()
        code = self.processes[name].wait(90)
        assert code == 0, f"{name} exited with {code}"

    def resume(self, name):
        """Start a process again, and wait until it serves."""
        self.respawn(name)
        wait_for(f"{name} to start", Path(f"{name}.out").read_text)

    def release(self, binary):
        return self.forge("--version", binary=binary).split()[1]
