"""A dry run estimates the cost of all stages of a job."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from cluster import ROOT, Cluster
from samples import netcdf

STORM = ROOT / "tests/it/determinism/storm.csv"


@pytest.fixture(scope="module")
def hub():
    with Cluster() as cluster:
        cluster.start_dev("--agents 1")
        cluster.make_current()
        yield cluster


def cholesky(_):
    np.save("a.npy", 2 * np.eye(400))
    return "blas op=cholesky A=@a.npy tile=100,100"


def pca_of_an_array(_):
    np.save("field.npy", np.random.default_rng(1).random((200, 40, 50)))
    return "climate_pca members=@field.npy"


def pca_of_netcdf(_):
    draw = np.random.default_rng(1).random
    Path("field.nc").write_bytes(netcdf(range(40), range(50), range(200), lambda *_: draw()))
    return "climate_pca members=@field.nc"


def catastrophe_with_a_large_exposure(_):
    locations = np.random.default_rng(1).normal([25.6, -80.3, 1e6], [0.3, 0.3, 1e5], (40_000, 3))
    np.savetxt("exposure.csv", locations, "%.5f", ",", header="lat,lon,value", comments="")
    return f"cat_model tracks=@{STORM} exposure=@exposure.csv years=10 members=60 years_simulated=100000"


def video(container):
    def make(hub):
        if not shutil.which("ffmpeg"):
            pytest.skip("ffmpeg is not installed")
        hub.sh(f"ffmpeg -v error -f lavfi -i testsrc2=s=320x180:r=30:d=24 -preset ultrafast in.{container}")
        return f"ffmpeg input=@in.{container}"

    return pytest.param(make, id=container)


@pytest.mark.parametrize(
    "make", [cholesky, pca_of_an_array, pca_of_netcdf, catastrophe_with_a_large_exposure, video("mp4"), video("mkv")]
)
def test_estimate_is_close_to_the_final_cost(hub, make):
    line = f"submit {make(hub)}"
    estimate = hub.json(f"{line} --dry-run")["credits"]
    spent = float(hub.json(line)["credits"]["spent"])
    assert float(estimate["low"]) < spent * 0.75, "the first stage is only a part of the job"
    assert spent / 1.5 < float(estimate["expected"]) < spent * 1.5
