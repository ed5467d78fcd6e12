"""The built-in kinds, against closed forms, NumPy and ffprobe."""

from __future__ import annotations

import math
import re
import shutil
import subprocess
from pathlib import Path
from statistics import NormalDist
from typing import Any

import pytest

import forge_hub
from forge_hub.kinds import _kinds

np = pytest.importorskip("numpy")
pd = pytest.importorskip("pandas")
xr = pytest.importorskip("xarray")

pytestmark = pytest.mark.filterwarnings("error::forge_hub.ForgeWarning")


def test_option_price_matches_black_scholes(hub: forge_hub.Client) -> None:
    contract = {"spot": 100, "strike": np.int64(105), "rate": 0.03, "volatility": 0.2, "maturity": 1, "option": "call"}
    price = hub.options(name="call").kinds.monte_carlo("european", **contract, samples=1e5).result()
    d1 = (math.log(100 / 105) + 0.03 + 0.02) / 0.2
    exact = 100 * NormalDist().cdf(d1) - 105 * math.exp(-0.03) * NormalDist().cdf(d1 - 0.2)
    assert price.stderr and abs(float(price) - exact) < 4 * price.stderr
    assert f"{price} {price:.1f}" == f"price {price.mean:.3f} ± {price.stderr:.3f} (standard error) {price.mean:.1f}"


def test_value_at_risk_and_bootstrap_lead_with_their_answers(hub: forge_hub.Client) -> None:
    job = hub.kinds.monte_carlo("portfolio_var", weights=[1], covariance=[[1e-4]], samples=1e5)
    risk = job.result()
    assert risk.value_at_risk[0.99] == pytest.approx(NormalDist(0, 0.01).inv_cdf(0.99), rel=0.02)
    assert re.fullmatch(r"99% VaR 0\.023\d+ \(95% CI .*\); 99% ES 0\.026\d+ ± .* \(standard error\)", str(risk))
    assert job.status()["result"]["value"] == risk.value_at_risk[0.99]

    data = np.random.default_rng(0).normal(5, 2, 400)
    job = hub.kinds.monte_carlo("bootstrap", column=data)
    mean = hub.job(job.id).result()
    assert mean.bootstrap_stderr == pytest.approx(data.std() / 20, rel=0.03)
    assert re.fullmatch(r"estimate 4\.9\d+ ± 0\.(10|09\d) \(bootstrap standard error\); 95% CI 4.* to 5.*", str(mean))
    assert job.status()["result"]["standard_error"] == pytest.approx(mean.bootstrap_stderr)
    assert (risk.bootstrap_stderr, mean.value_at_risk) == (None, {})


def test_misspelt_field_is_corrected(hub: forge_hub.Client) -> None:
    with pytest.raises(forge_hub.InvalidRequestError, match="did you mean `samples`"):
        hub.kinds.monte_carlo("pi", sample=100)
    with pytest.raises(forge_hub.InvalidRequestError, match="did you mean `strike`"):
        hub.kinds.monte_carlo("european", strik=100)


def test_portfolio_takes_arrays_and_has_quantiles(hub: forge_hub.Client) -> None:
    weights, covariance = np.array([0.6, 0.4]), np.array([[0.04, 0.01], [0.01, 0.09]])
    fields = {"weights": weights, "covariance": covariance, "quantiles": 0.05, "hist": np.array([-9.0, 0, 9])}
    returns = hub.kinds.monte_carlo("portfolio_var", **fields, samples=50_000).result()
    exact = NormalDist(0, math.sqrt(weights @ covariance @ weights)).inv_cdf(0.05)
    assert returns.quantiles == {0.05: pytest.approx(exact, rel=0.03)}
    assert returns.histogram and returns.histogram.counts == pytest.approx([25_000] * 2, rel=0.03)
    low, high = returns.quantile_intervals[0.05]
    assert low < returns.quantiles[0.05] < high < low + 0.02
    assert returns.histogram.counts_stderr == pytest.approx([50_000**0.5 / 2] * 2, rel=0.01)
    assert re.search(r"p5.*-0\.\d{4} \(95% CI -0\.\d{4} to .*-0\.\d{4} ± 0\.00\d\d<", returns._repr_html_(), re.S)


def test_product_with_a_small_output_runs_in_parallel(hub: forge_hub.Client) -> None:
    job = hub.kinds.blas(np.ones((160_000, 256), "i1"), op="syrk", transA=True)
    assert np.array_equal(job.result(), np.full((256, 256), 160_000))
    assert hub.request("GET", f"/v1/jobs/{job.id}")["progress"]["total"] > 1


def test_model_takes_files_and_arrays_that_exceed_a_request(hub: forge_hub.Client, tmp_path: Path) -> None:
    column = np.random.default_rng(0).normal(3, 1, 100_000)
    np.save(tmp_path / "column.npy", column)
    for source in (column, tmp_path / "column.npy"):
        mean = hub.kinds.monte_carlo("bootstrap", column=source, samples=1000).result()
        assert float(mean) == pytest.approx(column.mean(), abs=0.003)
    covariance, weights = np.cov(column.reshape(250, 400)), np.full(250, 1 / 250)
    returns = hub.kinds.monte_carlo("portfolio_var", weights=weights, covariance=covariance, samples=5000).result()
    assert returns.stderr == pytest.approx(math.sqrt(weights @ covariance @ weights / 5000), rel=0.05)


def test_infinite_result_is_exact_and_warns(hub: forge_hub.Client) -> None:
    with pytest.warns(forge_hub.ForgeWarning) as warned:
        assert hub.kinds.monte_carlo("expr", expression="1 / (u0 - u0)", samples=1000).result().mean == math.inf
    assert warned[0].filename == __file__


@pytest.mark.parametrize(("left", "right"), [((5, 3), (3, 4)), ((5, 3), (3,)), ((2, 5, 3), (2, 3, 4))])
def test_product_matches_numpy(hub: forge_hub.Client, left: tuple[int, ...], right: tuple[int, ...]) -> None:
    random = np.random.default_rng(0)
    a, b = np.asfortranarray(random.integers(-9, 9, left)), random.integers(-9, 9, right).astype(">f8")[::-1]
    product = hub.kinds.blas(a, b).result()
    np.testing.assert_array_equal(product, a @ b)
    assert product.flags.writeable


def test_product_keeps_labels_and_rejects_misaligned_ones(hub: forge_hub.Client) -> None:
    a = pd.DataFrame([[1.0, 2], [3, 4]], ["r", "s"], ["x", "y"])
    b = pd.DataFrame([[5.0], [6]], ["x", "y"], ["c"])
    pd.testing.assert_frame_equal(hub.kinds.blas(a, b).result(), a @ b)
    left, right = xr.DataArray(a, dims=("i", "k")), xr.DataArray(b, dims=("k", "j"))
    xr.testing.assert_equal(hub.kinds.blas(left, right).result(), left @ right)
    for operands in ((a, b.rename({"x": "z"})), (left.T, right), (a.values * 1j, b), ([1], [1])):
        with pytest.raises(forge_hub.InvalidRequestError):
            hub.kinds.blas(*operands)


def test_product_accepts_mixed_columns_and_names_mismatched_shapes(hub: forge_hub.Client) -> None:
    frame = pd.DataFrame({"x": [0.5, 2], "dummy": [True, False], "count": pd.array([3, 4], "Int64")})
    np.testing.assert_array_equal(hub.kinds.blas(frame, np.ones(3)).result(), [4.5, 6])
    with pytest.raises(forge_hub.InvalidRequestError, match=r"shapes \(2, 3\) and \(2, 3\)"):
        hub.kinds.blas(frame, frame.to_numpy(float))


def test_output_of_one_job_is_the_input_of_the_next(hub: forge_hub.Client) -> None:
    a = np.array([[2.0, 0], [1, 3]])
    gram = hub.kinds.blas(a, a.T).wait()
    np.testing.assert_allclose(hub.kinds.blas(op="cholesky", A=f"{gram.id}:C.npy").result(), a)


@pytest.fixture
def sst() -> Any:
    """A field with two distinct modes and a masked point, in an unusual layout and with a lossy encoding."""
    random = np.random.default_rng(1)
    values = np.einsum("mt,mxy->xty", random.normal(size=(2, 48)) * [[9], [2]], random.normal(size=(2, 4, 3)))
    values[0, :, 0] = np.nan
    coordinates = {
        "longitude": ("longitude", [350, 0, 10, 20], {"units": "degrees_east"}),
        "date": pd.date_range("2000-01-01", periods=48, freq="MS"),
        "latitude": ("latitude", [60.0, 30, 0], {"units": "degrees_north", "comment": "kept"}),
    }
    field = xr.DataArray(values, coordinates, name="sst", attrs={"units": "K", "valid_range": [0, 1]})
    field.encoding = {"dtype": "int16", "scale_factor": 1.0, "_FillValue": -1}
    return field.expand_dims(depth=[5.0], axis=1).assign_coords(source="model")


def svd(samples: Any) -> tuple[Any, Any]:
    """Return the two leading eigenvalues and the rank-2 anomalies of a field whose first axis is time."""
    anomalies = samples - samples.mean(axis=0)
    singular = np.linalg.svd(np.nan_to_num(anomalies).reshape(len(samples), -1), compute_uv=False)
    return singular[:2] ** 2 / (len(samples) - 1), anomalies


def test_eofs_of_a_dataarray_match_an_svd_on_its_coordinates(hub: forge_hub.Client, sst: Any) -> None:
    job = hub.kinds.climate_pca(sst, dim="date", modes=2)
    result = job.result()
    weighted = (sst * np.sqrt(np.cos(np.radians(sst["latitude"])))).transpose("date", ...)
    eigenvalues, anomalies = svd(weighted.values)
    np.testing.assert_allclose(result["eigenvalue"], eigenvalues)
    rebuilt = (result["pc"] * result["eof"]).sum("mode", skipna=False)
    xr.testing.assert_allclose(rebuilt, weighted.copy(data=anomalies), atol=1e-9)
    assert (result["latitude"].attrs["comment"], result["pc"].attrs["units"]) == ("kept", "K")
    with pytest.warns(forge_hub.ForgeWarning, match="dimension `date`"):
        np.testing.assert_array_equal(hub.job(job.id).result()["time"], sst["date"])


def test_eofs_of_parts_and_of_masked_arrays(hub: forge_hub.Client, sst: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    values = sst.transpose("date", ...).values
    eigenvalues, _ = svd(values)
    monkeypatch.setattr(_kinds, "MEMBERS_MAX", 1)
    parts = hub.kinds.climate_pca(
        [sst.isel(date=slice(24)), sst.isel(date=slice(24, None))], dim="date", modes=2, weights="none"
    )
    masked = hub.kinds.climate_pca(np.ma.array(np.nan_to_num(values, nan=7e3), mask=np.isnan(values)), modes=2).result()
    np.testing.assert_allclose(parts.result()["eigenvalue"], eigenvalues)
    np.testing.assert_array_equal(parts.result()["date"], sst["date"])
    np.testing.assert_allclose(masked["eigenvalue"], eigenvalues)
    assert masked["eof"].shape == (2, 4, 1, 3) and np.isnan(masked["eof"][:, 0, 0, 0]).all()
    with pytest.raises(forge_hub.InvalidRequestError, match="no dimension `time`"):
        hub.kinds.climate_pca(sst)


def test_eofs_along_a_dimension_without_dates(hub: forge_hub.Client, sst: Any) -> None:
    runs = sst.rename(date="run").assign_coords(run=[f"r{n}" for n in range(48)])
    assert list(hub.kinds.climate_pca(runs, dim="run", modes=2).result()["pc"]["run"]) == list(runs["run"])


def test_cat_model_takes_and_returns_dataframes(hub: forge_hub.Client) -> None:
    data = Path(__file__).parents[3] / "tests/it/determinism"
    fields = {"members": 3, "years": 10, "years_simulated": 1000, "return_periods": [20, 25]}
    frames = pd.read_csv(data / "storm.csv", index_col="track"), pd.read_csv(data / "towns.csv")
    with pytest.warns(forge_hub.ForgeWarning) as warned:
        losses = hub.kinds.cat_model(*frames, **fields).result()
        assert losses.aal == hub.kinds.cat_model(data / "storm.csv", data / "towns.csv", **fields).result().aal > 0
    assert any("over land" in str(each.message) for each in warned)
    assert losses.aal == pytest.approx((losses.elt["rate"] * losses.elt["loss"]).sum())
    assert list(losses.curves.index) == [20, 25]
    intervals = [curve + bound for curve in ("oep", "frequency", "aep") for bound in ("", "_low", "_high")]
    assert list(losses.curves) == [*intervals, "tvar", "tvar_stderr"]
    assert "AAL" in losses._repr_html_()
    assert "OEP (95% CI)" in repr(losses)


@pytest.mark.parametrize("group_by", ["id", ["state", "id"]])
def test_losses_by_group_have_the_labels_of_the_exposure(hub: forge_hub.Client, group_by: str | list[str]) -> None:
    storm = Path(__file__).parents[3] / "tests/it/determinism/storm.csv"
    columns = {"id": [30, 4, 100], "state": ["007", "NA", "007"], "kind": [1, 2, 1]}
    exposure = pd.DataFrame({"lat": 25.6, "lon": -80.3, "value": 1e6, **columns}).set_index("id")
    curves = {1: {"v": [0], "mdr": np.array([0.25])}, 2: {"v": [0], "mdr": [0.5]}}
    fields = {"vulnerability_by": "kind", "vulnerabilities": curves, "wind_threshold": 0, "return_periods": []}
    exports = {"years_simulated": 100, "export": ["ylt", "group_elt"]}
    losses = hub.kinds.cat_model(storm, exposure, years=8, group_by=group_by, **fields, **exports).result()
    groups, group_elt, ylt = losses.groups, losses.group_elt, losses.ylt
    assert groups is not None
    assert group_elt is not None
    assert ylt is not None
    assert (group_elt["rate"] * group_elt["loss"]).to_dict() == groups["aal"].to_dict()
    assert set(ylt["loss"]) == {1e6}
    labels = exposure.reset_index().set_index(group_by).index
    assert groups["aal"].to_dict() == dict(zip(labels, [31_250, 62_500, 31_250], strict=True))


@pytest.mark.skipif(not shutil.which("ffmpeg"), reason="ffmpeg is not installed")
def test_transcoded_video_has_all_frames(hub: forge_hub.Client, tmp_path: Path) -> None:
    source = tmp_path / "clip é.mkv"
    subprocess.run(["ffmpeg", "-v", "error", "-f", "lavfi", "-i", "testsrc=s=64x48:d=0.4", source], check=True)
    job = hub.kinds.ffmpeg(source, video={"height": 24})
    with pytest.warns(forge_hub.ForgeWarning, match="need 4:2:0"):
        video = job.result()
    with pytest.raises(forge_hub.InvalidRequestError, match=r"save it as `out\.mp4`"):
        video.save(tmp_path / "out.webm")
    probe = ["ffprobe", "-v", "error", "-show_entries", "stream=width,height,nb_frames", "-of", "csv=p=0"]
    assert subprocess.check_output([*probe, video.save(tmp_path / "out.mp4")], text=True).strip() == "32,24,10"
    assert (video.width, video.height, video.frames) == (32, 24, 10)
    assert job.status()["inputs"][0]["name"] == source.name
