"""Reference winds and losses from CLIMADA 6.1.0 for our test tracks and exposure.

    pip install climada==6.1.0 numpy==2.4.6 mpmath==1.4.1

CLIMADA is GPL-3 and nothing else here needs it; only its numeric output is stored. If GDAL is not installed, a stub package
with an empty `osgeo.gdal` module is enough.
"""

import csv
import json
import warnings

import numpy
import xarray

from climada.engine import ImpactCalc
from climada.entity import Exposures, ImpactFunc, ImpactFuncSet, ImpfTropCyclone
from climada.hazard import Centroids, TCTracks, TropCyclone
from oracle import DATA, publish, rounded

warnings.filterwarnings("ignore")
MODELS = {"H08": "H08", "H80": "H1980", "H10": "H10", "ER11": "ER11"}


def track(name, rows, number):
    column = lambda key: numpy.array([float(row[key] or 0) for row in rows])
    steps = column("dt_h")
    steps[0] = steps[1]
    hours = numpy.concatenate([[0], numpy.cumsum(steps[1:])])
    time = numpy.datetime64("2000-01-01T00", "s") + (hours * 3600).astype("timedelta64[s]")
    series = dict(time_step=steps, radius_max_wind=column("rmax_nm"), max_sustained_wind=column("vmax_kn"))
    series |= dict(central_pressure=column("pcen_mb"), environmental_pressure=column("penv_mb"))
    series = {key: ("time", values) for key, values in series.items()} | {"basin": ("time", ["NA"] * len(rows))}
    coordinates = dict(time=time, lat=("time", column("lat")), lon=("time", column("lon")))
    names = dict(name=name, sid=name, orig_event_flag=True, data_provider="own", id_no=float(number), category=5)
    units = dict(max_sustained_wind_unit="kn", central_pressure_unit="mb")
    return xarray.Dataset(series, coords=coordinates, attrs=units | names)


def by_location(hazard, lat, lon, value):
    """Each location's average annual loss, with three curves that take turns, and without and with policy terms."""
    curves = [
        ImpfTropCyclone.from_emanuel_usa(impf_id=1),
        ImpfTropCyclone.from_emanuel_usa(impf_id=2, v_thresh=20.0, v_half=58.8, scale=0.9),
        ImpactFunc("TC", 3, numpy.array([0.0, 15, 40, 55, 90]), numpy.array([0, 0, 0.02, 0.3, 0.8]), numpy.ones(5)),
    ]
    hazard.frequency = 0.1 / numpy.arange(1, hazard.size + 1)
    columns = {"impf_TC": 1 + numpy.arange(len(value)) % 3, "deductible": value / 128, "cover": value / 4}
    calculation = ImpactCalc(Exposures(lat=lat, lon=lon, value=value, data=columns), ImpactFuncSet(curves), hazard)
    return {
        "curves": {str(curve.id): {"v": curve.intensity.tolist(), "mdr": curve.mdd.tolist()} for curve in curves},
        "rates": hazard.frequency.tolist(),
        "ground_up": calculation.impact(ignore_cover=True, ignore_deductible=True).eai_exp.tolist(),
        "gross": calculation.impact().eai_exp.tolist(),
    }


def main():
    by_name = {}
    for row in csv.DictReader(open(DATA / "cat_model_tracks.csv")):
        by_name.setdefault(row["track"], []).append(row)
    tracks = TCTracks([track(name, rows, i) for i, (name, rows) in enumerate(by_name.items())])
    points = numpy.loadtxt(DATA / "cat_model_exposure.csv", delimiter=",", skiprows=1)
    lat, lon, value = points.T
    exposures = Exposures(lat=lat, lon=lon, value=value, data={"impf_TC": numpy.ones(len(value), dtype=int)})
    function = ImpfTropCyclone.from_emanuel_usa()
    found = {"v": function.intensity.tolist(), "mdr": (function.mdd * function.paa).tolist(), "models": {}}
    for ours, theirs in MODELS.items():
        hazard = TropCyclone.from_tracks(
            tracks, Centroids(lat=lat, lon=lon), model=theirs, intensity_thres=0, ignore_distance_to_coast=True
        )
        winds = hazard.intensity.toarray()
        x = numpy.maximum(0.0, winds - 25.7) / (74.7 - 25.7)
        impact = ImpactCalc(exposures, ImpactFuncSet([function]), hazard).impact(assign_centroids=True)
        found["models"][ours] = {
            "max_wind": winds.max(axis=1).tolist(),
            "points_hit": (winds > 0).sum(axis=1).tolist(),
            "table": impact.at_event.tolist(),
            "analytic": (x**3 / (1 + x**3) @ value).tolist(),
        }
        if ours == "H08":
            found["locations"] = by_location(hazard, lat, lon, value)
    publish("cat_model_climada.json", json.dumps(rounded(found), separators=(",", ":")) + "\n")


main()
