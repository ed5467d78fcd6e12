"""The rule of `docs/reference/metadata.md`: what an input carries is in the result, or is reported."""

from __future__ import annotations

import functools
import os
import subprocess
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from forge_hub import ForgeError, ForgeWarning, LocalClient

np = pytest.importorskip("numpy")
pd = pytest.importorskip("pandas")
xr = pytest.importorskip("xarray")

pytestmark = pytest.mark.filterwarnings("error::forge_hub.ForgeWarning")

SAMPLES = Path(__file__).parents[2] / "tests/it/determinism"
DAYS = pd.date_range("2000-01-01", periods=3)
NAMES = ["Zürich", "Bern", "Chur"]
PAIRS = pd.MultiIndex.from_arrays([NAMES, [1, 2, 3]], names=["town", "floor"])
#: These values are valid as a covariance, as an operand and as a field.
VALUES = np.array([[4.0, 1, 0], [1, 3, 1], [0, 1, 9]])
ARRAY = xr.DataArray(VALUES, dims=("time", "site"))
FRAME = pd.DataFrame(VALUES)


def with_attrs(value: Any, **attrs: Any) -> Any:
    value = value.copy()
    value.attrs = attrs
    return value


def in_360_days() -> Any:
    pytest.importorskip("cftime")
    return ARRAY.assign_coords(time=xr.date_range("2000-02-28", periods=3, calendar="360_day", use_cftime=True))


#: For each item: an input that carries it, text that shows it in a result, and text that names it in a warning.
ITEMS: dict[str, tuple[Callable[[], Any], str, str]] = {
    "name": (lambda: ARRAY.rename("ozone"), "ozone", "name of"),
    "attribute": (lambda: ARRAY.assign_attrs(source="bouée", data="raw"), "bouée", "`source`"),
    "nested attribute": (lambda: ARRAY.assign_attrs(run={"seed": 4711}), "4711", "`run`"),
    "units": (lambda: ARRAY.assign_attrs(units="furlong"), "furlong", "`units`"),
    "scalar": (lambda: ARRAY.assign_coords(depth=47.5), "47.5", "`depth`"),
    "scalar text": (lambda: ARRAY.assign_coords(model="CESM"), "CESM", "`model`"),
    "auxiliary": (lambda: ARRAY.assign_coords(town=("site", NAMES)), "Zürich", "`town`"),
    "auxiliary in time": (lambda: ARRAY.assign_coords(phase=("time", [4711, 2, 3])), "4711", "`phase`"),
    "2-D": (lambda: ARRAY.assign_coords(qc=ARRAY + 43.5), "47.5", "`qc`"),
    "reserved name": (lambda: ARRAY.assign_coords(weight=("site", [47.5, 2, 3])), "47.5", "`weight`"),
    "coordinate's attribute": (lambda: ARRAY.assign_coords(z=((), 1.0, {"datum": "geoid"})), "geoid", "`z:datum`"),
    "frame's attribute": (lambda: with_attrs(FRAME, source="bouée"), "bouée", "`source`"),
}
#: These items label an axis, so they belong only to results that have that axis.
AXIS_ITEMS: dict[str, tuple[Callable[[], Any], str, str]] = {
    "dimension": (lambda: ARRAY.T.rename(site="buoy"), "buoy", "`buoy`"),
    "index": (lambda: ARRAY.assign_coords(site=[47.5, 2, 3]), "47.5", "`site`"),
    "text": (lambda: ARRAY.assign_coords(site=NAMES), "Zürich", "`site`"),
    "MultiIndex": (lambda: xr.DataArray(FRAME.set_axis(PAIRS, axis=1), dims=ARRAY.dims), "('Bern', 2)", "`site`"),
    "cftime": (in_360_days, "Datetime360Day(2000, 2, 30", "`time`"),
    "time zone": (lambda: ARRAY.assign_coords(time=DAYS.tz_localize("Asia/Tokyo")), "Tokyo", "`time`"),
    "index name": (lambda: FRAME.rename_axis(index="cruise"), "cruise", "labels"),
    "columns' MultiIndex": (lambda: FRAME.set_axis(PAIRS, axis=1), "floor", "labels"),
    "categorical": (lambda: FRAME.set_axis(pd.CategoricalIndex(NAMES), axis=1), "category", "labels"),
    "frame's time zone": (lambda: FRAME.set_axis(DAYS.tz_localize("Asia/Tokyo")), "Tokyo", "labels"),
}


def cat_model(hub: LocalClient, value: Any) -> Any:
    storm = pd.read_csv(SAMPLES / "storm.csv")
    if isinstance(value, pd.DataFrame):
        return hub.kinds.cat_model(with_attrs(storm, **value.attrs), SAMPLES / "towns.csv", years=10)
    tracks = pd.concat([storm.assign(track=name) for name in "abc"])
    return hub.kinds.cat_model(tracks, SAMPLES / "towns.csv", rates=value[1])


KINDS: dict[str, Callable[[LocalClient, Any], Any]] = {
    "blas": lambda hub, value: hub.kinds.blas(VALUES, VALUES, C=value),
    "climate_pca": lambda hub, value: hub.kinds.climate_pca(value, modes=1, weights="none"),
    "monte_carlo": lambda hub, value: hub.kinds.monte_carlo(
        "portfolio_var", covariance=value, weights=[1, 1, 1], samples=5000
    ),
    "cat_model": cat_model,
}


def shown(result: Any) -> str:
    """Return all metadata of a result as text, without its values."""
    if isinstance(result, dict):
        return " ".join(map(shown, result.values()))
    coordinates = [(each.values.tolist(), each.dtype, each.attrs) for each in getattr(result, "coords", {}).values()]
    variables = [each.attrs for each in getattr(result, "data_vars", {}).values()]
    return repr([coordinates, variables, *(getattr(result, name, None) for name in ("attrs", "dims", "axes"))])


def recorded(action: Callable[[], Any]) -> tuple[Any, str]:
    """Return the outcome of an action, and its warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        outcome = action()
    return outcome, " ".join(str(each.message) for each in caught if each.category is ForgeWarning)


def load(folder: Path) -> dict[Path, Any]:
    return {path: xr.load_dataset(path) for path in folder.glob("*.nc")}


def forge(hub: LocalClient, *arguments: Any) -> str:
    variables = {**os.environ, "FORGE_URL": hub.url, "FORGE_KEY": hub.key}
    command = [os.environ.get("FORGE", "forge"), *arguments]
    return subprocess.check_output(command, env=variables, stderr=subprocess.STDOUT, text=True)


@pytest.mark.parametrize(
    ("kind", "item"),
    [(kind, item) for kind in KINDS for item in ITEMS]
    + [(kind, item) for kind in ("blas", "climate_pca") for item in AXIS_ITEMS],
)
def test_item_is_kept_or_reported_on_every_route(hub: LocalClient, tmp_path: Path, kind: str, item: str) -> None:
    make, evidence, name = (ITEMS | AXIS_ITEMS)[item]
    value = make()
    job, said = recorded(lambda: KINDS[kind](hub, value))
    has_axes = kind in ("blas", "climate_pca")
    assert ("not applied" in said) == (item == "units" and not has_axes)

    result, said = recorded(job.result)
    is_kept = (kind, item) != ("climate_pca", "reserved name") if has_axes else not getattr(value, "coords", None)
    assert (evidence in shown(result)) == is_kept
    assert (name in said) != is_kept

    too_rich = ("nested attribute", "2-D", "MultiIndex", "time zone")
    is_stored = kind == "climate_pca" and isinstance(value, xr.DataArray) and item not in too_rich
    # A new handle knows no more than one in another process.
    for route in (hub.job(job.id).result, lambda: load(job.save(tmp_path))):
        stored, said = recorded(route)
        assert (evidence in shown(stored)) == is_stored
        assert (name in said) != is_stored

    if not isinstance(result, (xr.DataArray, xr.Dataset)):
        return
    if item in ("nested attribute", "MultiIndex", "time zone"):
        with pytest.raises((TypeError, NotImplementedError)):
            result.to_netcdf(tmp_path / "own")
    else:
        result.to_netcdf(tmp_path / "own")
        assert (evidence in shown(xr.load_dataset(tmp_path / "own"))) == is_kept


def test_every_form_of_output_has_the_warnings(hub: LocalClient, tmp_path: Path) -> None:
    job = hub.options(group="warned").kinds.blas(with_attrs(FRAME, source="buoy"), VALUES * np.nan).wait()
    _, said = recorded(job.result)
    warning = said.split(": ", 1)[1][:30]
    outputs = [recorded(lambda: job.save(tmp_path / "python"))[1], forge(hub, "job", "wait", job.id, "-o", "csv")]
    for subject in (job.id, hub.group("warned").id):
        for options in (["-o", "table"], ["-o", "csv"], ["-o", "json"], ["--save", tmp_path / subject]):
            outputs.append(forge(hub, "job", "result", subject, *options))
    for output in outputs:
        assert warning in output
        assert "attribute `source` of `A`" in output


MASKED = np.ma.masked_equal(VALUES, 9)
MISSING = {
    "mask": MASKED,
    "masked rows": list(MASKED),
    "NA": FRAME.astype("Int64").mask(FRAME == 9),
    "fill value": (ARRAY * 2).assign_attrs(_FillValue=18, scale_factor=0.5),
}


@pytest.mark.parametrize("form", MISSING)
def test_missing_value_never_counts_as_data(hub: LocalClient, form: str) -> None:
    value = MISSING[form]
    with pytest.warns(ForgeWarning, match="NaN"):
        np.testing.assert_array_equal(hub.kinds.blas(value, np.ones(3)).result(), [5, 5, np.nan])
    modes, _ = recorded(KINDS["climate_pca"](hub, [value]).result)
    np.testing.assert_allclose(modes["eigenvalue"], np.linalg.eigvalsh(np.cov(VALUES[:, :2].T))[-1])
    with pytest.raises(ForgeError, match="covariance"):
        KINDS["monte_carlo"](hub, value)
    with pytest.raises(ForgeError, match="`weights` has a missing"):
        hub.kinds.monte_carlo("portfolio_var", covariance=VALUES, weights=value[2])
    with pytest.raises(ForgeError, match="rate"):
        cat_model(hub, [None, value[2]])


@pytest.mark.parametrize("kind", KINDS)
def test_datasets_and_values_that_are_not_numbers_are_rejected(hub: LocalClient, kind: str) -> None:
    dataset = ARRAY.to_dataset(name="ozone")
    with pytest.raises(TypeError, match="ozone"):
        KINDS[kind](hub, [dataset, dataset])
    for dtype in ("M8[s]", complex, str):
        with pytest.raises(ForgeError, match="real numbers"):
            KINDS[kind](hub, ARRAY.astype(int).astype(dtype))


def test_tables_apply_time_zones_and_categoricals_and_report_extra_columns(hub: LocalClient) -> None:
    storm = pd.read_csv(SAMPLES / "storm.csv").drop(columns=["node", "dt_h"])
    towns = pd.read_csv(SAMPLES / "towns.csv")
    # New York's clocks change during this storm.
    times = pd.date_range("2020-10-31", periods=len(storm), freq="6h")
    local = storm.assign(time=times.tz_localize("UTC").tz_convert("America/New_York")).astype({"track": "category"})
    expected, _ = recorded(hub.kinds.cat_model(storm.assign(time=times), towns, years=10).result)
    found, said = recorded(hub.kinds.cat_model(local, towns.assign(roof=2).convert_dtypes(), years=10).result)
    assert found.aal == expected.aal > 0
    assert "roof" in said


def test_disagreements_between_arguments_are_reported(hub: LocalClient) -> None:
    dated = ARRAY.assign_coords(time=DAYS)
    members = [dated.rename("uas").assign_coords(run="a"), (2 * dated).rename("vas").assign_coords(run="b")]
    with pytest.raises(ForgeError, match="waive=variable_differs"):
        KINDS["climate_pca"](hub, members).result()
    modes, said = recorded(hub.kinds.climate_pca(members, modes=1, weights="none", waive=["variable_differs"]).result)
    assert "the variable is `vas`, not `uas`" in said
    assert modes.attrs["input_1_name"] == "vas"
    assert list(modes["pc"]["run"]) == list("aaabbb")
    np.testing.assert_array_equal(modes["pc"]["time"], DAYS.append(DAYS))
    with pytest.warns(ForgeWarning, match="coordinate `run` of `B`"):
        assert "run" not in hub.kinds.blas(members[0], members[1].isel(time=0, drop=True)).result().coords
    with pytest.warns(ForgeWarning, match="not carried over.*coordinate `time`"):
        hub.kinds.climate_pca(dated, weights="none", outputs=["pcs"]).result()


def stations(start: str) -> Any:
    """Return three days of a CF file that has every kind of metadata."""
    days = pd.date_range(start, periods=4)
    described = {"long_name": "ozone", "ancillary_variables": "qc", "grid_mapping": "crs"}
    variables = {
        "o3": (ARRAY.dims, VALUES * days[0].day, described),
        "qc": (ARRAY.dims, VALUES.astype("i1")),
        "urban": ("site", np.int8([0, 1, 0]), {"flag_values": np.int8([0, 1]), "flag_meanings": "no yes"}),
        "crs": ((), 0, {"earth_radius": 6371e3}),
        "time_bnds": (("time", "nv"), np.stack([days[:-1], days[1:]], axis=1)),
        "inlet_bnds": (("site", "nv"), VALUES[:, :2]),
    }
    coordinates = {
        "time": ("time", days[:-1], {"bounds": "time_bnds"}, {"units": f"days since {start}"}),
        "site": NAMES,
        "inlet": ("site", np.float32([2, np.nan, 0.1]), {"bounds": "inlet_bnds", "units": "m"}),
        "weekday": ("time", list(days[:-1].day_name())),
        "network": "NABEL",
    }
    return xr.Dataset(variables, coordinates, {"title": "Luftqualität", "version": 3, "history": start})


@pytest.mark.parametrize("format", ["NETCDF3_64BIT", "NETCDF4"])
def test_metadata_of_files_is_joined_as_by_xarray(hub: LocalClient, tmp_path: Path, format: str) -> None:
    pytest.importorskip("netCDF4")
    parts = [stations("2000-01-01"), stations("2000-01-04")]
    paths = [tmp_path / "a.nc", tmp_path / "b.nc"]
    for part, path in zip(parts, paths, strict=True):
        part.to_netcdf(path, format=format)
    submit = functools.partial(hub.kinds.climate_pca, paths, modes=1, weights="none")
    saved, said = recorded(lambda: load(submit().save(tmp_path / "out")))
    (found,) = saved.values()
    joined = xr.concat(parts, "time", "minimal", "minimal", "equals", combine_attrs="drop_conflicts")
    expected = joined.drop_vars(["o3", "qc"])
    for name in expected.variables:
        xr.testing.assert_identical(found[name], expected[name])
    assert found.attrs.items() >= {**expected.attrs, "input_name": "o3", "input_long_name": "ozone"}.items()
    assert "as a mask either: `qc`" in said
    assert said.endswith("between the members: `:history`")

    parts[1].isel(site=[1, 2, 0]).to_netcdf(paths[1], format=format)
    with pytest.raises(ForgeError, match=r"point labels \(`site`\) do not match"):
        submit().result()


def test_attributes_of_unusable_types_are_named(hub: LocalClient, tmp_path: Path) -> None:
    netcdf = pytest.importorskip("netCDF4")
    path = tmp_path / "a.nc"
    ARRAY.assign_coords(site=[1, 2, 3]).to_dataset(name="o3").to_netcdf(path, engine="netcdf4")
    pair = np.array([(1.0, 2.0)], [("low", "f8"), ("high", "f8")])
    with netcdf.Dataset(path, "a") as file:
        file.createCompoundType(pair.dtype, "pair")
        for owner in (file, file["o3"], file["site"]):
            owner.setncattr("span", pair)
        file["o3"].setncattr("missing_value", "9")
    _, said = recorded(hub.kinds.climate_pca(path, modes=1, weights="none", waive=["undeclared_fill_value"]).result)
    assert "unsupported type or shape: `input:span`, `:span`, `site:span`" in said
    assert "ignored attribute `missing_value` of `o3`" in said


def test_attribute_that_would_break_scipy_is_renamed(hub: LocalClient, tmp_path: Path) -> None:
    pytest.importorskip("netCDF4")
    ARRAY.to_dataset(name="o3").assign_attrs(mode="delayed").to_netcdf(tmp_path / "a.nc")
    assert KINDS["climate_pca"](hub, tmp_path / "a.nc").result().attrs["mode_"] == "delayed"


@pytest.mark.parametrize("format", ["NETCDF3_64BIT", "NETCDF4"])
def test_areas_of_other_stations_are_rejected(hub: LocalClient, tmp_path: Path, format: str) -> None:
    pytest.importorskip("netCDF4")
    field = ARRAY.assign_coords(time=DAYS, site=NAMES, lat=("site", [47.4, 46.9, 46.8]))
    field.rename("o3").to_netcdf(tmp_path / "field.nc", format=format)
    areas = xr.DataArray([1.0, 4, 16], {"site": NAMES}, name="area")
    path = tmp_path / "area.nc"
    submit = functools.partial(hub.kinds.climate_pca, tmp_path / "field.nc", modes=1, area=path, area_var="area")
    areas.to_netcdf(path, format=format)
    expected = np.linalg.eigvalsh(np.cov((VALUES * [0.25, 0.5, 1]).T))[-1]
    np.testing.assert_allclose(submit().result()["eigenvalue"], expected)
    areas.sortby("site").to_netcdf(path, format=format)
    with pytest.raises(ForgeError, match=r"the labels \(`site`\) of `area` do not match"):
        submit().result()


@pytest.mark.parametrize("format", ["NETCDF3_64BIT", "NETCDF4"])
@pytest.mark.parametrize("drift", [0, 5])
def test_grid_that_moves_is_reported(hub: LocalClient, tmp_path: Path, format: str, drift: int) -> None:
    pytest.importorskip("netCDF4")
    latitudes = [[10.0, 20, 30], [10, 20, 30 + drift], [10, 20, 30]]
    field = ARRAY.assign_coords(time=DAYS, lat=(ARRAY.dims, latitudes))
    field.rename("o3").to_netcdf(tmp_path / "field.nc", format=format)
    job = hub.kinds.climate_pca(tmp_path / "field.nc", modes=1, weights="none", waive=["moving_grid"])
    _, said = recorded(job.result)
    assert ("`lat` differs between samples" in said) == bool(drift)
