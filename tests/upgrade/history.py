"""What a team has on its hub before an upgrade, and must find there afterwards."""

import json
import os
import re
import tempfile
from pathlib import Path

import numpy as np
from cluster import wait_until
from installation import NEW, OLD
from scipy.io import netcdf_file
from traffic import TASK_OPTIONS, balance, check_nothing_ran_twice

SAVINGS = 1234
SWEEP = f"{TASK_OPTIONS} --output '{{i}}.txt' -- sh -c 'echo started >> shared/sweep-$0.starts; echo $0 > $0.txt' {{i}}"
ESTIMATE = "submit monte_carlo model=pi samples=100000 seed=7 --detach -o id"
ANALYSIS = "submit climate_pca members=@field.nc modes=3 --detach -o id"


def write_field(path):
    """Write packed random values as classic NetCDF."""
    with netcdf_file(path, "w") as file:
        for name, length in {"time": None, "lat": 5, "lon": 8}.items():
            file.createDimension(name, length)
        latitudes = file.createVariable("lat", "d", ["lat"])
        latitudes.units = "degrees_north"
        latitudes[:] = np.linspace(-60, 60, 5)
        field = file.createVariable("tas", "h", ["time", "lat", "lon"])
        field.scale_factor = 0.01
        field.add_offset = 273.15
        field[:] = np.random.default_rng(1).integers(-3000, 3000, size=(24, 5, 8))


def check_sweep(folder, task_count):
    saved = {path.name: path.read_text() for path in Path(folder).rglob("*.txt")}
    assert saved == {f"{i}.txt": f"{i}\n" for i in range(1, task_count + 1)}, f"the saved files are {saved}"


class History:
    def __init__(self, cluster):
        self._cluster = cluster
        cluster.forge("project create savings")
        cluster.forge(f"project credits savings {SAVINGS}")
        invitation = re.search(r"fi_\S+", cluster.forge("invite ben"))[0]
        cluster.forge(f"join {invitation}")
        Path("upload").write_bytes(os.urandom(3 << 20))
        self._blob = cluster.forge("blob put upload -o id")
        self._sweep = cluster.forge(f"run --detach -o id --each i=1..3 {SWEEP}")
        cluster.forge(f"job wait {self._sweep}")
        # The sweep moves to disk, while the estimate stays in the state.
        cluster.forge("cluster set --retire-after 1s")
        wait_until(lambda: cluster.get("/v1/events?type=job.retired")["data"], "the sweep to retire")
        cluster.forge("cluster set --retire-after 1h")
        self._estimate = cluster.forge(ESTIMATE)
        cluster.forge(f"job wait {self._estimate}")
        write_field("field.nc")
        self._analysis = cluster.forge(ANALYSIS)
        cluster.forge(f"job wait {self._analysis}")
        self._users = self._read_users(OLD)
        self._result = self._read_result(self._estimate, OLD)

    def _read_users(self, binary):
        users = json.loads(self._cluster.forge("user list -o json", binary=binary))
        return [(user["id"], user["name"], user["role"]) for user in users["data"]]

    def _read_result(self, job, binary):
        return json.loads(self._cluster.forge(f"job result {job} -o json", binary=binary))

    def check(self):
        """Read everything back, with the clients of both releases."""
        assert balance(self._cluster, "savings") == SAVINGS, "the balance has changed"
        for binary in (OLD, NEW):
            folder = tempfile.mkdtemp(dir=".")
            assert self._read_users(binary) == self._users, "the users have changed"
            assert self._read_result(self._estimate, binary) == self._result, "the estimate has changed"
            self._cluster.forge(f"job result {self._sweep} --save {folder}", binary=binary)
            check_sweep(folder, 3)
            self._cluster.forge(f"blob get {self._blob} {folder}/upload", binary=binary)
            assert Path(folder, "upload").read_bytes() == Path("upload").read_bytes(), "the upload has changed"

    def check_reuse(self):
        """Extend the sweep by one task, which alone may run."""
        line = f"run --reuse {self._sweep} --set assume_unchanged --save reused --each i=1..4 {SWEEP}"
        self._cluster.forge(line, binary=NEW)
        check_sweep("reused", 4)
        check_nothing_ran_twice()

    def check_same_analysis(self, job):
        """Check that a repeat of the analysis has the same bits."""
        earlier = self._read_result(self._analysis, NEW)
        result = self._read_result(job, NEW)
        assert result == earlier, f"{earlier} has become {result}"
