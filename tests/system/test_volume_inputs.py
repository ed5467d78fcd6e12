"""`blas` and `climate_pca` on input files that real agents read from a volume."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cluster import ROOT, Cluster

import forge_hub


class Site(Cluster):
    """Two providers' agents, neither an anchor, which share the folder `disk` as the volume `data`."""

    @property
    def disk(self) -> Path:
        return self.folder / "disk"

    def save(self, name: str, array: Any) -> str:
        np.save(self.disk / name, array)
        return f"volume:data/{name}"

    def error_of(self, line: str) -> Any:
        job = self.json(f"submit --detach {line}")["id"]
        found = self.get(f"/v1/jobs/{job}?wait=9s")
        while found["state"] not in ("failed", "succeeded"):
            found = self.get(f"/v1/jobs/{job}?wait=9s")
        return found["error"]


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with Site() as site:
        site.start()
        site.disk.mkdir(mode=0o755)
        for name in ("first", "second"):
            site.forge(f"provider create {name}")
            site.forge(f"project set default --allow-provider {name}")
            site.add_agent(name, f"--volume data={site.disk}", cpus=1, invitation=f"--provider {name}")
        yield site


@pytest.fixture
def client(site: Site) -> Iterator[forge_hub.Client]:
    key = site.json(f"key create tests-{os.urandom(4).hex()} --project default")["key"]
    with forge_hub.Client(site.urls["n1"], key, site.ca) as client:
        yield client


def test_a_product_and_a_factor_have_the_bits_of_uploaded_files(site: Site, client: forge_hub.Client) -> None:
    a = np.random.default_rng(1).normal(size=(300, 200))
    on_volume = client.kinds.blas(site.save("a.npy", a), op="syrk", transA=True, tile=[64, 64])
    gram = on_volume.result()
    digest = site.get(f"/v1/jobs/{on_volume.id}")["metadata"]["volume_files"]["volume:data/a.npy"]
    with pytest.raises(OSError, match="404"):
        site.get(f"/v1/blobs/{digest}")
    assert gram.tobytes() == client.kinds.blas(a, op="syrk", transA=True).result().tobytes()
    assert site.forge(f"blob put {site.disk}/a.npy -o id") == digest
    factor = client.kinds.blas(site.save("gram.npy", gram), op="cholesky", tile=[64, 64]).result()
    assert factor.tobytes() == client.kinds.blas(gram, op="cholesky").result().tobytes()


@pytest.mark.parametrize("name", ["classic.nc", "packed.nc", "latest.nc"])
def test_modes_have_the_bits_of_uploaded_files(site: Site, name: str) -> None:
    (site.disk / name).write_bytes((ROOT / "tests/oracles/data/netcdf" / name).read_bytes())
    on_volume = site.json(f"submit climate_pca members=volume:data/{name} modes=3 --shard-cells 10")
    uploaded = site.json(f"submit climate_pca members=@{site.disk}/{name} modes=3")
    assert on_volume["result"]["digest"] == uploaded["result"]["digest"]


def test_a_path_cannot_leave_the_volume(site: Site) -> None:
    np.save(site.folder / "outside.npy", np.eye(2))
    (site.disk / "link.npy").symlink_to("../outside.npy")
    error = site.error_of("blas op=syrk A=volume:data/link.npy")
    assert "volume_file_unreadable" in str(error)
    assert "leads out of the volume" in str(error)
    assert "cannot contain `..`" in site.sh("forge submit blas op=syrk A=volume:data/../outside.npy", code=2)


def test_a_volume_that_nobody_offers_is_named(site: Site) -> None:
    assert "missing: other" in site.run(["forge", "submit", "blas", "op=syrk", "A=volume:other/a.npy"]).stderr


def test_files_that_differ_between_agents_blame_nobody(site: Site) -> None:
    for number, name in enumerate(["third", "fourth"]):
        folder = site.folder / f"{name}-disk"
        folder.mkdir(mode=0o755)
        np.save(folder / "a.npy", np.full((90, 90), float(number)))
        site.add_agent(name, f"--volume split={folder}", cpus=1, invitation=f"--provider {['first', 'second'][number]}")
    assert "volume_file_changed" in str(site.error_of("blas op=syrk A=volume:split/a.npy"))
    assert {agent["trust_level"] for agent in site.get("/v1/agents")["data"]} <= {"probation", "trusted"}
