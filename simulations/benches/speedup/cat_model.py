"""A hurricane model, against CLIMADA. They are compared by the total loss of the storms that CLIMADA gets."""

from importlib import import_module
from typing import Any

import numpy as np

from .case import Case, Start

NODES = 25
STEP_HOURS = 6
TRACK_COLUMNS = "track,node,dt_h,lat,lon,vmax_kn,pcen_mb,penv_mb,rmax_nm"
#: CLIMADA's names for the columns from `dt_h` on.
CLIMADA_COLUMNS = (
    "time_step",
    "lat",
    "lon",
    "max_sustained_wind",
    "central_pressure",
    "environmental_pressure",
    "radius_max_wind",
)


def case(storms: int, locations: int, peer_storms: int) -> Case:
    """Storms cross a coast of 1,000 km with 30 towns. CLIMADA gets the first `peer_storms`, at hourly steps."""
    rng: Any = np.random.default_rng(1)
    towns = np.linspace([29.5, -95], [31, -85], 30)
    points = rng.normal(rng.choice(towns, locations), 0.3)
    values = rng.lognormal(12, 1, locations)
    tracks = np.array([_track(rng, number) for number in range(storms)])
    np.savetxt("exposure.csv", np.c_[points, values], "%.5f", delimiter=",", comments="", header="lat,lon,value")
    np.savetxt("tracks.csv", np.concatenate(tracks), "%g", delimiter=",", comments="", header=TRACK_COLUMNS)

    def climada(start: Start) -> Any:
        engine = import_module("climada.engine")
        entity = import_module("climada.entity")
        hazard = import_module("climada.hazard")
        hourly = hazard.TCTracks([_climada_track(track) for track in tracks[:peer_storms]])
        hourly.equal_timestep(1)
        links = {"impf_TC": 1, "centr_TC": np.arange(locations)}
        insured = entity.Exposures(links, value=values, lat=points[:, 0], lon=points[:, 1])
        centroids = hazard.Centroids(lat=points[:, 0], lon=points[:, 1])
        curves = entity.ImpactFuncSet([entity.ImpfTropCyclone.from_emanuel_usa()])
        start(peer_storms / storms)
        winds = hazard.TropCyclone.from_tracks(hourly, centroids, ignore_distance_to_coast=True)
        impact = engine.ImpactCalc(insured, curves, winds).impact(save_mat=False, assign_centroids=False)
        return impact.at_event.sum()

    def loss(_result: Any) -> Any:
        events = np.genfromtxt("out/elt.csv", delimiter=",", names=True)
        return events["loss"][:peer_storms].sum()

    spec = "cat_model tracks=@tracks.csv exposure=@exposure.csv years=100"
    return Case(spec, {"climada": climada}, loss, tolerance=0.1)


def _track(rng: Any, number: int) -> Any:
    """Returns the rows of a storm that peaks shortly before its landfall, which is at node 15."""
    nodes = np.arange(NODES)
    wind = 35 + rng.uniform(40, 110) * np.exp(-(((nodes - 14) / 7) ** 2))
    radius = rng.uniform(15, 40)
    lat = 30 + (nodes - 15) * rng.uniform(0.5, 1)
    lon = rng.uniform(-96, -84) + (nodes - 15) * rng.normal(0, 0.4)
    pressure = 1025 - 0.75 * wind
    return np.column_stack(np.broadcast_arrays(number, nodes, STEP_HOURS, lat, lon, wind, pressure, 1010, radius))


def _climada_track(track: Any) -> Any:
    variables: dict[str, Any] = {name: ("time", track[:, at]) for at, name in enumerate(CLIMADA_COLUMNS, start=2)}
    variables["time"] = np.datetime64("2000", "ns") + np.arange(NODES) * np.timedelta64(STEP_HOURS, "h")
    variables["basin"] = ("time", ["NA"] * NODES)
    attributes = {
        "name": "",
        "sid": "",
        "orig_event_flag": True,
        "category": 3,
        "id_no": 0,
        "max_sustained_wind_unit": "kn",
        "central_pressure_unit": "mb",
    }
    return import_module("xarray").Dataset(variables, attrs=attributes)
