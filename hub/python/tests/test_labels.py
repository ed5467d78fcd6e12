"""Labelled arguments of the built-in kinds are aligned or rejected, and results keep the labels."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from forge_hub import Client, InvalidRequestError

np = pytest.importorskip("numpy")
pd = pytest.importorskip("pandas")
xr = pytest.importorskip("xarray")

# A rotation, unlike a swap, differs from its inverse.
NAMES, ROTATED = ["bond", "gold", "tech"], ["gold", "tech", "bond"]
S = pd.DataFrame([[0.01, 0.002, 0], [0.002, 0.04, 0.01], [0, 0.01, 0.09]], NAMES, NAMES)
W = pd.Series([0.1, 0.3, 0.6], NAMES)
SAMPLES = Path(__file__).parents[3] / "tests/it/determinism"


def test_portfolio_is_aligned_with_its_covariance(hub: Client) -> None:
    def run(covariance: Any, weights: Any, mean: Any) -> Any:
        return hub.kinds.monte_carlo(
            "portfolio_var", covariance=covariance, weights=weights, mean=mean, samples=3e3
        ).result()

    expected = run(S.values, W.values, W.values)
    for arguments in (
        (S, W[ROTATED], W[::-1]),
        (S[ROTATED], W[ROTATED].to_dict(), W),
        (S[ROTATED].to_dict(), W, W),
        (S.reset_index(drop=True), W[ROTATED], W),
        (xr.DataArray(S[ROTATED]), xr.DataArray(W[ROTATED]), W),
        (S, W, list(W)),
    ):
        found = run(*arguments)
        assert (found.quantiles, found.assets) == (expected.quantiles, tuple(NAMES))


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"weights": W.rename({"gold": "oil"})}, "missing 'gold'; unexpected 'oil'"),
        ({"weights": W[[*NAMES, "gold"]]}, "duplicates"),
        ({"weights": W.to_frame()}, "must be 1-D"),
        ({"weights": W[ROTATED], "mean": [1, 2, 3]}, "order of `mean` is ambiguous"),
        ({"covariance": S.values, "mean": W[ROTATED]}, "`covariance` is ambiguous"),
        ({"covariance": S.rename(columns=str.upper)}, "columns of `covariance` with the rows"),
    ],
)
def test_labels_that_cannot_be_aligned_are_rejected(hub: Client, fields: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidRequestError, match=message):
        hub.kinds.monte_carlo("portfolio_var", **{"covariance": S, "weights": W, **fields})


def test_bounds_are_matched_to_their_variables(hub: Client) -> None:
    bounds = {"lower": pd.Series({"x1": 10, "x0": 0}), "upper": {"x0": 1, "x1": 11}}
    assert float(hub.kinds.monte_carlo("integral", expression="x0", **bounds, samples=1000).result()) < 1


def test_operands_are_aligned_and_label_the_result(hub: Client) -> None:
    def run(**fields: Any) -> Any:
        return hub.kinds.blas(**fields).result()

    a, same = pd.DataFrame([[1.0, 2, 3], [4, 5, 7]], ["r", "s"], ROTATED), pd.testing.assert_frame_equal
    same(hub.kinds.blas(a, S).result(), a @ S)
    same(hub.kinds.blas(a, S.values).result(), a @ S.values)
    pd.testing.assert_series_equal(hub.kinds.blas(a, W.to_dict()).result(), a @ W)
    same(run(A=a.T, transA=True, B=S, C=a[::-1]), a @ S + a)
    same(run(op="syrk", A=a, transA=True, C=S), (a.T @ a + S).loc[ROTATED, ROTATED])
    factor = run(op="cholesky", A=S[ROTATED])
    same(factor @ factor.T, S)
    left, right = xr.DataArray(a, dims=("i", "k")), xr.DataArray(S, dims=("k", "j"))
    same(hub.kinds.blas(left, S).result().to_pandas(), a @ S, check_names=False)
    same(run(op="syrk", A=left).to_pandas(), a @ a.T, check_names=False)
    same(run(op="cholesky", A=right.sel(j=ROTATED)).to_pandas(), factor, check_names=False)
    stack = xr.concat([left, 2 * left], pd.Index(["p", "q"], name="b"))
    other = stack.rename(i="j").transpose("b", "k", "j")
    xr.testing.assert_allclose(hub.kinds.blas(stack, other[::-1, ::-1]).result(), xr.dot(stack, other, dim="k"))
    with pytest.raises(InvalidRequestError, match="dimensions"):
        run(A=left, B=right, C=(left @ right).T)


@pytest.fixture
def field() -> Any:
    coordinates = {"time": pd.date_range("2000", periods=20), "y": [1.0, 2, 3], "site": NAMES}
    return xr.DataArray(np.random.default_rng(0).normal(size=(20, 3, 3)), coordinates)


def test_members_and_latitudes_are_aligned(hub: Client, field: Any) -> None:
    lat = 20 * abs(field.isel(time=0, drop=True))
    expected = hub.kinds.climate_pca(field, lat=lat.values, modes=2).result()
    found = hub.kinds.climate_pca([field[:9], field[9:].sel(site=ROTATED).T], lat=lat[::-1].T, modes=2).result()
    xr.testing.assert_allclose(found, expected)
    runs = field.rename(time="run").assign_coords(run=list("abcdefghijklmnopqrst"))
    assert list(hub.kinds.climate_pca([runs[:9], runs[9:]], dim="run", weights="none").result()["run"]) == list(
        runs["run"]
    )
    with pytest.raises(InvalidRequestError, match="unexpected 'oil'"):
        hub.kinds.climate_pca([field, field.assign_coords(site=["bond", "oil", "tech"])])
    with pytest.raises(InvalidRequestError, match="`lat` to the data, because the data is given as a file"):
        hub.kinds.climate_pca("sst.nc", lat=lat)


def test_dataframe_members_are_aligned_and_label_the_modes(hub: Client, field: Any) -> None:
    frame = field.sel(y=1).to_pandas()
    found, expected = (
        hub.kinds.climate_pca([frame[:9], frame[9:][ROTATED]]).result(),
        hub.kinds.climate_pca(frame.values).result(),
    )
    np.testing.assert_array_equal(found["eof"][NAMES], expected["eof"])
    assert found["pc"].index.equals(frame.index)


def test_areas_are_aligned_and_the_trend_is_that_of_scipy(hub: Client, field: Any) -> None:
    signal, area = pytest.importorskip("scipy.signal"), abs(field.isel(time=0))
    for given, full in ((area.sel(site=ROTATED)[::-1].T, area.values), (W[ROTATED].rename_axis("site"), W.values)):
        anomalies = signal.detrend(field.values, axis=0) * np.sqrt(full / full.max())
        expected = np.linalg.svd(anomalies.reshape(20, -1), compute_uv=False) ** 2 / 19
        np.testing.assert_allclose(
            hub.kinds.climate_pca(field, area=given, detrend=True).result()["eigenvalue"], expected
        )


@pytest.mark.filterwarnings("ignore::forge_hub.ForgeWarning")
@pytest.mark.parametrize("ids", [["NA", "007", "a,b"], [2, 0, 1]])
def test_rates_are_matched_to_storm_ids_wherever_they_are(hub: Client, ids: list[Any]) -> None:
    storm, rates = pd.read_csv(SAMPLES / "storm.csv").drop(columns="track"), pd.Series([0.1, 0.2, 0.3], ids)
    keyed = pd.concat(dict.fromkeys(ids, storm))
    plain = keyed.droplevel(1).rename_axis("track").reset_index()
    for tracks in (keyed, keyed.droplevel(1), plain, plain.set_index("track", drop=False)):
        elt = hub.kinds.cat_model(tracks, SAMPLES / "towns.csv", rates=rates.sort_index()).result().elt
        assert elt.set_index("storm_id")["rate"].to_dict() == rates.to_dict()
    with pytest.raises(InvalidRequestError, match="labels of `rates`"):
        hub.kinds.cat_model(SAMPLES / "storm.csv", SAMPLES / "towns.csv", rates=rates)


def test_frame_with_a_gap_in_its_dates_is_not_detrended_by_position(hub: Client) -> None:
    months = pd.period_range("2000-01", periods=30, freq="M")
    frame = pd.DataFrame(np.random.default_rng(0).normal(size=(30, 4)), months.to_timestamp())
    hub.kinds.climate_pca(frame, modes=1, detrend=True).result()
    with pytest.raises(InvalidRequestError, match="unevenly spaced"):
        hub.kinds.climate_pca(frame.set_axis(months).drop(months[10:20]), modes=1, detrend=True)
