"""Runs catalogues of 100,000 storms on the current context, and checks them against NumPy.

    FORGE=path/to/forge python cat_model.py [STORMS [LOCATIONS]]

The first job reads a synthetic catalogue in STORM's format (about 400 MB), the second perturbs 1% as many storms into the
same number of events. The exposure is an OED file along a coast. The losses of a sample of storms are recomputed by
brute force, and the AAL is recomputed from the event loss table.
"""

import json
import os
import subprocess
import sys
import tempfile
import time

import numpy as np

FORGE = os.path.abspath(os.environ["FORGE"])
STORMS, LOCATIONS = ([int(text) for text in sys.argv[1:]] + [100_000, 10_000][len(sys.argv) - 1 :])[:2]
STORMS_PER_YEAR, NODES, SAMPLE = 10, 60, 8
KM, KNOT = 111.12, 1852 / 3600
rng = np.random.default_rng(1)


def forge(*arguments):
    return subprocess.run([FORGE, *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def catalogue():
    """Recurving Atlantic storms, as latitude, longitude, pressure and radius in km, each of shape (STORMS, NODES)."""
    age, each = np.linspace(0, 1, NODES), lambda low, high: rng.uniform(low, high, (STORMS, 1))
    heading, step = np.radians(each(-90, -60) + each(20, 130) * age**2), each(0.35, 0.75)
    lat = each(10, 25) + np.cumsum(step * np.cos(heading), axis=1)
    lon = each(275, 325) + np.cumsum(step * np.sin(heading), axis=1)
    pressure = 1005 - 100 * each(0.2, 1) ** 2 * np.sin(np.pi * age) ** 2
    return [values.round(2) for values in (lat, lon, pressure, each(15, 60) + 20 * age)]


def write(name, tracks, count):
    with open(name, "w") as file:
        for storm in range(count):
            year, number = divmod(storm, STORMS_PER_YEAR)
            for step, (lat, lon, pressure, radius) in enumerate(zip(*(values[storm].tolist() for values in tracks))):
                wind = 3.4 * (1010 - pressure) ** 0.644
                file.write(f"{year}.0,9.0,{number}.0,{step}.0,1.0,{lat},{lon},{pressure},{wind:.2f},{radius},1.0,0.0,250.0\n")


def ground_up(track, lat, lon, value):
    """Each location's loss under Holland's 2008 model and Emanuel's damage function, without any culling."""
    hourly = np.array([np.interp(np.arange(3 * NODES - 2) / 3, np.arange(NODES), values) for values in track]).T
    peak = np.zeros_like(lat)
    for start, end in zip(hourly, hourly[1:]):
        moved = lambda a, b: KM * np.array([(b[1] - a[1]) * np.cos(np.radians(a[0])), b[0] - a[0]])
        steps = int(np.clip(np.ceil(4 * np.hypot(*moved(start, end)) / min(start[3], end[3])), 1, 32))
        for step in range(steps):
            before, now = (start + (end - start) * (step + i) / steps for i in (0, 1))
            velocity, drop = moved(before, now) * steps / 3.6, 1010 - now[2]
            velocity *= min(1, 30 * KNOT / np.hypot(*velocity))
            speed = np.hypot(*velocity)
            b = 1 - 4.4e-5 * drop**2 + 0.01 * drop + 0.03 * (now[2] - before[2]) * steps - 0.014 * now[0]
            b = np.clip(b + 0.15 * speed ** (0.6 * (1 - drop / 215)), 0.81, 2.025)
            x, y = KM * (lon + 360 - now[1]) * np.cos(np.radians(now[0])), KM * (lat - now[0])
            r = np.maximum(np.hypot(x, y), 1e-3)
            q, near, c = (now[3] / r) ** b, np.minimum(1, now[3] / r), 1000 * r * 7.29e-5 * np.sin(np.radians(now[0]))
            rotation = np.sqrt(b / 1.15 * 100 * drop * q * np.exp(-q) + c * c) - c - speed * near
            wind = np.hypot(velocity[0] * near - rotation * y / r, velocity[1] * near + rotation * x / r)
            peak = np.maximum(peak, np.where(r <= 300, wind, 0))
    cube = (np.maximum(peak - 25.7, 0) / 49) ** 3
    return value * cube / (1 + cube)


def run(*fields):
    started = time.monotonic()
    job = forge("submit", "--detach", "cat_model", "exposure=@locations.csv", "years_simulated=100000", *fields, "-o", "id")
    forge("job", "wait", job)
    result = json.loads(forge("job", "result", job, "-o", "json"))
    seconds = round(time.monotonic() - started, 1)
    forge("blob", "get", result["elt"]["digest"], f"{job}.csv")
    elt = np.genfromtxt(f"{job}.csv", delimiter=",", names=True, usecols=("member", "loss", "rate", "ground_up_loss"))
    assert len(elt) == result["cells"] == STORMS, result
    np.testing.assert_allclose(result["aal"]["value"], elt["rate"] @ elt["loss"], rtol=1e-12)
    np.testing.assert_allclose(elt["rate"].sum(), STORMS_PER_YEAR, rtol=1e-9)
    print(json.dumps(dict(job=job, events=STORMS, seconds=seconds, aal=result["aal"]["value"], warnings=result["warnings"])))
    return elt


def main():
    tracks, along = catalogue(), rng.uniform(0, 4, LOCATIONS)
    coast = ((26, 30, 25.5, 32, 36), (-97.5, -89, -80.5, -81, -76))
    lat, lon = ((np.interp(along, range(5), axis) + rng.normal(0, 0.2, LOCATIONS)).round(4) for axis in coast)
    value = rng.lognormal(13, 1, LOCATIONS).round()
    terms = np.broadcast_to([0.02, 2, 500_000], (LOCATIONS, 3))
    header = "Latitude,Longitude,BuildingTIV,LocDed6All,LocDedType6All,LocLimit6All"
    np.savetxt("locations.csv", np.column_stack([lat, lon, value, terms]), "%.10g", ",", header=header, comments="")
    write("catalogue.txt", tracks, STORMS)
    write("few.txt", tracks, STORMS // 100)

    elt = run("tracks=@catalogue.txt")
    order = np.argsort(-elt["ground_up_loss"])
    for storm in order[np.geomspace(1, STORMS, SAMPLE).astype(int) - 1]:
        losses = ground_up([values[storm] for values in tracks], lat, lon, value)
        expected = losses.sum(), np.clip(losses - 0.02 * value, 0, 500_000).sum()
        # Radii are rounded to a millionth of a nautical mile.
        np.testing.assert_allclose((elt["ground_up_loss"][storm], elt["loss"][storm]), expected, rtol=1e-5, atol=1)

    members = run("tracks=@few.txt", "members=99")
    np.testing.assert_array_equal(members["loss"][members["member"] == 0], elt["loss"][: STORMS // 100])


with tempfile.TemporaryDirectory(prefix="forge-cat-") as folder:
    os.chdir(folder)
    main()
