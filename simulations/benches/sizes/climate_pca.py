"""10 modes of 14,600 days × 16,200 points from 480 monthly NetCDF-4 files, compared with SciPy.

    FORGE=path/to/forge python climate_pca.py [YEARS]

Submits to the current context. Needs netCDF4, SciPy and xarray, 1 GB of temporary space and 2.5 GB of memory.
"""

import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time

import netCDF4
import numpy
import scipy.sparse.linalg
import xarray

MONTHS = [31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]
LATITUDES, LONGITUDES = numpy.arange(89.0, -90, -2), numpy.arange(0.0, 360, 2)
PATTERNS, MODES = 60, 10


def forge(*arguments):
    return subprocess.run([os.environ["FORGE"], *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def write_files(folder, years):
    """Write random patterns whose variances fall as 1/k, plus noise. Return the field as days × points."""
    rng, points = numpy.random.default_rng(1), len(LATITUDES) * len(LONGITUDES)
    patterns = rng.standard_normal((PATTERNS, points), "f4") / numpy.sqrt(numpy.arange(1, PATTERNS + 1, dtype="f4"))[:, None]
    field, first = numpy.empty((365 * years, points)), 0
    for month, days in enumerate(MONTHS * years):
        values = rng.standard_normal((days, PATTERNS), "f4") @ patterns + rng.random((days, points), "f4") + 288
        with netCDF4.Dataset(folder / f"{month:04}.nc", "w") as file:
            for name, axis in [("time", first + numpy.arange(days)), ("lat", LATITUDES), ("lon", LONGITUDES)]:
                file.createDimension(name, len(axis))
                file.createVariable(name, "f8", (name,))[:] = axis
            file["time"].setncatts({"units": "days since 1980-01-01", "calendar": "noleap"})
            file.createVariable("tas", "f4", ("time", "lat", "lon"))[:] = values.reshape(days, len(LATITUDES), -1)
            file["tas"].units = "K"
        field[first : first + days] = values
        first += days
    return field


def main(folder, years):
    field = write_files(folder, years)
    field -= field.mean(axis=0)
    field *= numpy.repeat(numpy.sqrt(numpy.cos(numpy.deg2rad(LATITUDES))), len(LONGITUDES))
    _, singular, patterns = scipy.sparse.linalg.svds(field, MODES, tol=1e-6, random_state=1)
    order = numpy.argsort(-singular)
    expected, patterns = singular[order] ** 2 / (len(field) - 1), patterns[order]
    del field

    start = time.monotonic()
    manifest = folder / "manifest.txt"
    manifest.write_text("".join(f"{forge('blob', 'put', path)} {path.name}\n" for path in sorted(folder.glob("*.nc"))))
    uploaded = time.monotonic()
    job = forge("submit", "--detach", "climate_pca", f"manifest=@{manifest}", f"modes={MODES}", "strict=true", "-o", "id")
    forge("job", "wait", job)
    finished = time.monotonic()
    result = json.loads(forge("job", "result", job, "-o", "json"))
    forge("blob", "get", result["netcdf"]["digest"], folder / "result")
    with xarray.open_dataset(folder / "result", engine="netcdf4") as output:
        overlaps = (output.eof.values.reshape(MODES, -1) * patterns).sum(axis=1)
        assert str(output.time.values[-1]) == f"{1979 + years}-12-31 00:00:00" and (output.lat == LATITUDES).all(), output
    errors = {
        "eigenvalue_error": abs(numpy.array([value["value"] for value in result["eigenvalues"]]) / expected - 1).max(),
        "eof_error": abs(abs(overlaps) - 1).max(),
    }
    print(json.dumps({"upload_s": round(uploaded - start), "job_s": round(finished - uploaded), **errors}))
    return not all(error <= 1e-6 for error in errors.values())


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        sys.exit(main(pathlib.Path(temporary), int(sys.argv[1]) if len(sys.argv) > 1 else 40))
