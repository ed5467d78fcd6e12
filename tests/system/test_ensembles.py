"""Ensembles in one array, and the coordinates that bear on `climate_pca`, against xarray and NumPy."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from forge_hub import Client, ForgeError, InvalidRequestError

np = pytest.importorskip("numpy")
pd = pytest.importorskip("pandas")
xr = pytest.importorskip("xarray")

pytestmark = pytest.mark.filterwarnings("error::forge_hub.ForgeWarning")

RUNS = ["r10i1p1f1", "r2i1p1f1", "r7i1p1f1"]
YEARS = np.r_[1950:1960, 1995:2009]


@pytest.fixture
def ensemble() -> Any:
    coordinates = {
        "member": RUNS,
        "time": pd.date_range("2000", periods=24, freq="MS"),
        "lat": [0.0, 30, 60],
        "lon": [0.0, 10, 20, 30],
    }
    values = np.random.default_rng(0).normal(size=(3, 24, 3, 4)) + np.arange(3)[:, None, None, None]
    return xr.DataArray(values, coordinates, name="psl")


def leading(anomalies: Any, lost_degrees: int = 1) -> Any:
    """Return the two leading eigenvalues of anomalies whose last two axes are the grid."""
    rows = anomalies.values.reshape(-1, anomalies.shape[-2] * anomalies.shape[-1])
    return np.linalg.svd(rows, compute_uv=False)[:2] ** 2 / (len(rows) - lost_degrees)


def weighted(field: Any) -> Any:
    return field * np.sqrt(np.cos(np.radians(field["lat"])))


def detrended(field: Any, dim: str) -> Any:
    return field - xr.polyval(field[dim], field.polyfit(dim, 1).polyfit_coefficients)


@pytest.mark.parametrize(
    ("name", "dim"),
    [("member", "time"), ("member", ("member", "time")), ("run", ("time", "run")), ("run", ["run", "time"])],
)
def test_ensemble_is_pooled_and_keeps_its_dimensions(hub: Client, ensemble: Any, name: str, dim: Any) -> None:
    field = ensemble.rename(member=name)
    result = hub.kinds.climate_pca(field.transpose("lat", "time", name, "lon"), dim=dim, modes=2).result()
    anomalies = weighted(field - field.mean([name, "time"]))
    np.testing.assert_allclose(result["eigenvalue"], leading(anomalies))
    xr.testing.assert_allclose(result["pc"], (anomalies * result["eof"]).sum(["lat", "lon"]))


@pytest.mark.parametrize("format", ["NETCDF3_64BIT", "NETCDF4"])
@pytest.mark.parametrize("position", range(4))
def test_ensemble_in_a_file_equals_a_file_per_member(
    hub: Client, ensemble: Any, tmp_path: Path, format: str, position: int
) -> None:
    pytest.importorskip("netCDF4")
    order = ["time", "lat", "lon"]
    order.insert(position, "member")
    encoding = {"psl": {"zlib": True, "chunksizes": (2, 2, 2, 2)}} if format == "NETCDF4" else None
    ensemble.transpose(*order).to_netcdf(tmp_path / "all.nc", format=format, encoding=encoding)
    options = {"modes": 2, "center": "member", "detrend": True}
    found = hub.kinds.climate_pca(tmp_path / "all.nc", **options).result()
    np.testing.assert_allclose(found["eigenvalue"], leading(weighted(detrended(ensemble, "time")), 3))
    assert list(found["pc"]["member"]) == list(np.repeat(RUNS, 24))
    separate = hub.kinds.climate_pca(list(ensemble.drop_vars("member")), **options).result()
    np.testing.assert_array_equal(found["pc"], separate["pc"])
    np.testing.assert_array_equal(found["time"], separate["time"])
    assert "member" not in separate.coords


def test_several_ensembles_are_joined_with_their_own_labels(hub: Client, ensemble: Any) -> None:
    with pytest.warns(match="NetCDF output omits"):
        result = hub.kinds.climate_pca([ensemble[:1], ensemble[1:]], modes=2).result()
    np.testing.assert_allclose(result["eigenvalue"], leading(weighted(ensemble - ensemble.mean(["member", "time"]))))
    assert list(result["pc"]["member"]) == list(np.repeat(RUNS, 24))
    assert "member" not in hub.kinds.climate_pca(ensemble.drop_vars("member"), modes=2).result().coords


def test_areas_apply_to_an_ensemble(hub: Client, ensemble: Any) -> None:
    area = np.cos(np.radians(ensemble["lat"]))
    result = hub.kinds.climate_pca(ensemble, dim=("member", "time"), area=area, modes=2).result()
    np.testing.assert_allclose(result["eigenvalue"], leading(weighted(ensemble - ensemble.mean(["member", "time"]))))


@pytest.mark.parametrize("form", ["year", "lead", "auxiliary dates", "file"])
def test_trend_follows_an_uneven_axis(hub: Client, ensemble: Any, tmp_path: Path, form: str) -> None:
    annual = ensemble.rename(time="year").assign_coords(year=YEARS)
    annual = annual + 0.1 * annual["year"]
    days = pd.to_timedelta(365 * (YEARS - 1950), "D")
    data = annual.rename("psl")
    if form == "lead":
        data = data.assign_coords(year=days)
    elif form == "auxiliary dates":
        data = data.drop_vars("year").assign_coords(XTIME=("year", pd.Timestamp("1950") + days))
    elif form == "file":
        data.to_netcdf(tmp_path / "annual.nc", engine="scipy")
        data = tmp_path / "annual.nc"
    with pytest.warns(match="1 gap"):
        result = hub.kinds.climate_pca(data, dim="year", modes=2, detrend=True).result()
    mean = annual.mean("member")
    np.testing.assert_allclose(result["eigenvalue"], leading(weighted(annual - (mean - detrended(mean, "year")))))
    assert ("year" in result.coords) == (form != "auxiliary dates")


def test_latitudes_that_repeat_are_applied_and_those_that_move_are_refused(hub: Client, ensemble: Any) -> None:
    latitudes = ensemble["lat"].broadcast_like(ensemble[0]).variable.copy()
    wrf = ensemble.drop_vars(["lat", "lon"]).assign_coords(XLAT=latitudes).rename(lat="y", lon="x")
    with pytest.warns(match="irregular"):
        result = hub.kinds.climate_pca(wrf, modes=2, weights="sqrt_cos_lat").result()
    np.testing.assert_allclose(result["eigenvalue"], leading(weighted(ensemble - ensemble.mean(["member", "time"]))))
    with pytest.raises(ForgeError, match="latitudes differ between samples"):
        hub.kinds.climate_pca(wrf.assign_coords(XLAT=wrf["XLAT"] + wrf["time"].dt.month), modes=2).result()


def test_coordinates_that_cannot_reach_the_computation_are_refused(hub: Client, ensemble: Any) -> None:
    for data, options, cause in [
        (ensemble.assign_coords(time=list(map(str, YEARS))), {"detrend": True}, "`time` cannot be read"),
        (ensemble.stack(sample=["member", "time"]), {"dim": "sample", "center": "member"}, "start again"),
    ]:
        with pytest.raises(ForgeError, match=cause):
            hub.kinds.climate_pca(data, modes=2, **options).result()
    frame = ensemble[0, :, 0].to_pandas()
    for data, options, cause in [
        (ensemble.rename(member="year"), {"dim": ("year", "time")}, "one time dimension"),
        (ensemble, {"dim": ("lon", "time")}, "one member dimension"),
        (ensemble, {"dim": "member"}, "`dim` leaves out the dimension `time`"),
        ([frame[:8], frame[16:]], {"detrend": True}, "unevenly spaced"),
        (frame.set_axis(list(map(str, YEARS))), {"detrend": True}, "neither dates nor numbers"),
        (pd.concat({"a": frame, "b": frame}), {"center": "member"}, "which ensemble member"),
    ]:
        with pytest.raises(InvalidRequestError, match=cause):
            hub.kinds.climate_pca(data, modes=2, **options)
