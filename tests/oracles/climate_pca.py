"""Reference EOFs from `eofs` and NumPy, for synthetic fields and for the two real files that ship with `eofs`.

Only small derived values are stored: the eigenvalues and a sample of the EOF and PC entries. The synthetic fields use only
integers and basic arithmetic, so other languages compute the same doubles.
"""

import json
import pathlib
import sys

import cftime
import eofs
import numpy
from eofs.standard import Eof
from scipy.io import netcdf_file

import oracle

NAME = "climate_pca.json"
FILES = pathlib.Path(eofs.__file__).parent / "examples" / "example_data"


def field(samples, rows, columns, seed):
    """Return three fixed patterns with varying amplitudes, plus noise."""
    out = numpy.empty((samples, rows, columns))
    for s in range(samples):
        for r in range(rows):
            for c in range(columns):
                noise = ((s * 7919 + r * 104729 + c * 1299709 + s * r * 31 + s * c * 17 + seed * 97) % 1009) / 1009 - 0.5
                first = ((s * 37 + seed) % 101 - 50) / 50 * (r - c / 2)
                second = ((s * 53 + 11) % 89 - 44) / 44 * ((r * 3 + c * 5) % 7 - 3)
                third = ((s * 71 + 5) % 97 - 48) / 48 * ((c * 11 + r * r) % 5 - 2)
                out[s, r, c] = first + second * 0.5 + third * 0.25 + noise
    return out


def masked(values):
    """Mask the same grid points in every sample."""
    out = values.copy()
    rows, columns = values.shape[1:]
    for r in range(rows):
        for c in range(columns):
            if (r * 5 + c * 3) % 7 == 0:
                out[:, r, c] = numpy.nan
    return out


def with_gaps(values):
    """Mask scattered grid points in individual samples."""
    out = values.copy()
    for s, r, c in numpy.ndindex(values.shape):
        if (s * 7 + r * 13 + c * 29) % 97 == 0:
            out[s, r, c] = numpy.nan
    return out


def latitudes(rows):
    """Return descending latitudes that exclude the poles."""
    return [80.0 - 160.0 * r / (rows - 1) for r in range(rows)]


def signed(patterns, series):
    """Apply our sign convention: the largest entry, rounded to 30 bits, is positive. Ties go to the first."""
    for k in range(len(patterns)):
        flat = patterns[k].ravel()
        keys = [0 if numpy.isnan(x) else (numpy.abs(x).view(numpy.uint64).item() + (1 << 22)) >> 23 for x in flat]
        if flat[keys.index(max(keys))] < 0:
            patterns[k] *= -1
            series[:, k] *= -1
    return patterns, series


def by_eofs(values, weights, modes, ddof=1):
    """Return the eigenvalues, weighted EOFs, PCs, total variance, North's errors and reconstruction."""
    solver = Eof(values, weights=weights, center=True, ddof=ddof)
    patterns = numpy.ma.filled(solver.eofs(neofs=modes), numpy.nan)
    series = numpy.ma.filled(solver.pcs(npcs=modes), numpy.nan)
    patterns, series = signed(numpy.array(patterns, dtype=float), numpy.array(series, dtype=float))
    rebuilt = numpy.ma.filled(solver.reconstructedField(modes), numpy.nan) + values.mean(axis=0)
    return {
        "eigenvalues": solver.eigenvalues(modes),
        "variance_fraction": solver.varianceFraction(modes),
        "north_error": solver.northTest(modes),
        "total_variance": solver.totalAnomalyVariance(),
        "eofs": patterns,
        "pcs": series,
        "reconstruction": rebuilt,
    }


def by_numpy(members, weights, modes):
    """Center each member on its own mean, which `eofs` does not support."""
    anomalies = numpy.concatenate([m - m.mean(axis=0) for m in members]) * weights
    flat = anomalies.reshape(len(anomalies), -1)
    valid = ~numpy.isnan(flat[0])
    u, s, v = numpy.linalg.svd(flat[:, valid], full_matrices=False)
    divisor = len(flat) - len(members)
    values = s**2 / divisor
    patterns = numpy.full((modes, flat.shape[1]), numpy.nan)
    patterns[:, valid] = v[:modes]
    patterns = patterns.reshape(modes, *anomalies.shape[1:])
    patterns, series = signed(patterns, u[:, :modes] * s[:modes])
    means = numpy.concatenate([numpy.broadcast_to(m.mean(axis=0), m.shape) for m in members])
    rebuilt = means + numpy.einsum("nk,krc->nrc", series, patterns) / weights
    return {
        "eigenvalues": values[:modes],
        "variance_fraction": values[:modes] / values.sum(),
        "north_error": values[:modes] * numpy.sqrt(2 / len(flat)),
        "total_variance": values.sum(),
        "eofs": patterns,
        "pcs": series,
        "reconstruction": rebuilt,
    }


def digits(x):
    """Round to more digits than the tests compare, but fewer than vary between machines."""
    return float(f"{x:.13g}")


def entries(array, count):
    """Return about `count` entries with their C-order indices. Masked entries are null."""
    flat = numpy.asarray(array, dtype=float).ravel()
    step = max(1, len(flat) // count)
    return [[i, None if numpy.isnan(flat[i]) else digits(flat[i])] for i in range(0, len(flat), step)]


def summarize(name, how, result, count):
    row = {"name": name, **how}
    for key in ["eigenvalues", "variance_fraction", "north_error"]:
        row[key] = [digits(x) for x in result[key]]
    values, errors = result["eigenvalues"], result["north_error"]
    row["degenerate"] = [[k, k + 1] for k in range(1, len(values)) if values[k - 1] - values[k] < errors[k - 1]]
    row["total_variance"] = digits(result["total_variance"])
    for key in ["eofs", "pcs", "reconstruction"]:
        row[key] = entries(result[key], count)
    return row


def generated():
    rows = []
    for name, samples, shape, mask, weights, modes, offset in [
        ("samples are fewer", 24, (6, 9), True, "sqrt_cos_lat", 4, 0.0),
        ("points are fewer", 61, (4, 6), True, "cos_lat", 3, 0.0),
        ("nothing weighted, nothing masked", 20, (5, 8), False, "none", 5, 0.0),
        ("a large offset", 30, (7, 7), True, "sqrt_cos_lat", 4, 1e8),
    ]:
        values = field(samples, *shape, seed=3) + offset
        values = masked(values) if mask else values
        cos = numpy.cos(numpy.deg2rad(latitudes(shape[0])))[:, numpy.newaxis]
        weight = {"none": None, "cos_lat": cos, "sqrt_cos_lat": numpy.sqrt(cos)}[weights]
        how = {"members": [samples], "shape": shape, "mask": mask, "weights": weights, "modes": modes, "offset": offset,
               "center": "grand"}
        rows.append(summarize(name, how, by_eofs(values, weight, modes), 150))
    # After centering, a grid point that is missing in one sample is missing in all.
    samples, shape, modes = 20, (6, 8), 4
    cos = numpy.cos(numpy.deg2rad(latitudes(shape[0])))[:, numpy.newaxis]
    how = {"members": [samples], "shape": shape, "mask": True, "gaps": True, "weights": "sqrt_cos_lat", "modes": modes,
           "offset": 0.0, "center": "grand"}
    values = with_gaps(masked(field(samples, *shape, seed=3)))
    rows.append(summarize("points that some samples miss", how, by_eofs(values, numpy.sqrt(cos), modes), 150))
    for center in ["grand", "member"]:
        sizes, shape, modes = [11, 7, 12], (6, 8), 4
        # Each member has its own offset, which only per-member centering removes.
        members = [masked(field(n, *shape, seed=10 * i) + 2.0 * i) for i, n in enumerate(sizes)]
        weight = numpy.sqrt(numpy.cos(numpy.deg2rad(latitudes(shape[0]))))[:, numpy.newaxis]
        how = {"members": sizes, "shape": shape, "mask": True, "weights": "sqrt_cos_lat", "modes": modes, "offset": 0.0,
               "center": center}
        result = by_eofs(numpy.concatenate(members), weight, modes) if center == "grand" else by_numpy(members, weight, modes)
        rows.append(summarize(f"an ensemble about the {center} mean", how, result, 150))
    return rows


def seasonal():
    """Subtract a climatology by the dates of `cftime`, as xarray's `groupby` does."""
    rows = []
    for period, calendar, units, step, samples in [("monthly", "360_day", "days since 1850-01-16", 30, 40),
                                                   ("monthly", "standard", "hours since 1999-11-20 12:00", 240, 80),
                                                   ("daily", "noleap", "days since 2003-01-01", 73, 21)]:
        shape, dates = (4, 6), cftime.num2date(step * numpy.arange(samples), units, calendar)
        values = masked(field(samples, *shape, seed=3))
        groups = numpy.array([date.month * 100 + (date.day if period == "daily" else 0) for date in dates])
        means = numpy.array([values[groups == group].mean(axis=0) for group in groups])
        weight = numpy.sqrt(numpy.cos(numpy.deg2rad(latitudes(shape[0]))))[:, numpy.newaxis]
        result = by_eofs(values - means, weight, 3)
        result["reconstruction"] += means
        how = {"deseasonalize": period, "calendar": calendar, "units": units, "step": step, "samples": samples}
        rows.append(summarize(f"{period}, {calendar}", how, result, 40))
    return rows


def detrended():
    """Weight by cell area, and fit the means and the trends together by least squares."""
    rows, points = [], numpy.arange(24).reshape(4, 6)
    area = 1 + points * 7 % 11
    for sizes, detrend, center, period in [([22], False, "grand", "none"), ([22], True, "grand", "none"),
                                           ([30, 30], True, "grand", "monthly"), ([25, 14], True, "member", "none")]:
        member = numpy.repeat(range(len(sizes)), sizes)
        month = numpy.concatenate([numpy.arange(n) + numpy.arange(n) // 20 * 5 for n in sizes])
        values = numpy.concatenate([field(n, 4, 6, seed=i) for i, n in enumerate(sizes)])
        values += 30 * month[:, None, None] * (points + member[:, None, None]) / 1000
        own = member * (center == "member")
        groups = 12 * own + month % 12 * (period == "monthly")
        columns = [1.0 * (groups == g) for g in set(groups)] + [month * (own == m) for m in set(own) if detrend]
        design = numpy.column_stack(columns)
        fit = (design @ numpy.linalg.lstsq(design, values.reshape(-1, 24), rcond=None)[0]).reshape(values.shape)
        result = by_eofs(masked(values - fit), numpy.sqrt(area / area.max()), 3, ddof=len(set(own)))
        result["reconstruction"] += fit
        how = {"members": sizes, "spec": {"detrend": detrend, "center": center, "deseasonalize": period, "modes": 3}}
        rows.append(summarize(f"{sizes}, detrend={detrend}", how, result, 40))
    return rows


def dates():
    references = ["hours since 1-1-1 00:00:0.0", "days since 1582-09-01", "minutes since 1900-02-28T18:30:00Z",
                  "days since 2000-02-28 02:00:00+09:00", "seconds since 1970-01-01 00:00:00 UTC"]
    calendars = ["gregorian", "proleptic_gregorian", "julian", "365_day", "all_leap", "360_day"]
    values = [0, 1.5, 400, 146097.25]
    rows = []
    for units in references:
        for calendar in calendars:
            far = values + [17522880] if units.startswith("hours") else values
            found = [f"{d.year:04}-{d.month:02}-{d.day:02}" for d in cftime.num2date(far, units, calendar)]
            rows.append({"units": units, "calendar": calendar, "values": far, "dates": found})
    return rows


def real():
    rows = []
    for name, var, weights in [("hgt_djf.nc", "z", "sqrt_cos_lat"), ("sst_ndjfm_anom.nc", "sst", "sqrt_cos_lat"),
                               ("sst_ndjfm_anom.nc", "sst", "none")]:
        with netcdf_file(FILES / name, "r", mmap=False) as file:
            values = numpy.array(file.variables[var][:], dtype=float).squeeze()
            latitude = numpy.array(file.variables["latitude"][:], dtype=float)
        values[values == 1e20] = numpy.nan
        weight = numpy.sqrt(numpy.cos(numpy.deg2rad(latitude)).clip(0.0, 1.0))[:, numpy.newaxis]
        how = {"var": var, "weights": weights, "modes": 5, "n": values.shape[0], "p": values[0].size,
               "p_valid": int((~numpy.isnan(values[0])).sum())}
        rows.append(summarize(name, how, by_eofs(values, None if weights == "none" else weight, 5), 150))
    return rows


def close(found, expected, key=""):
    """Compare with a tolerance, like the Rust tests, because LAPACK's last bits vary between machines."""
    if isinstance(expected, dict):
        return found.keys() == expected.keys() and all(close(found[k], expected[k], k) for k in expected)
    if isinstance(expected, list):
        return len(found) == len(expected) and all(close(a, b, key) for a, b in zip(found, expected))
    if isinstance(expected, float) and isinstance(found, float):
        return abs(found - expected) <= 1e-8 * max(1.0, abs(expected))
    return found == expected


if __name__ == "__main__":
    rows = {"generated": generated(), "seasonal": seasonal(), "detrended": detrended(), "dates": dates(), "real": real()}
    if "--check" in sys.argv:
        committed = json.loads((oracle.DATA / NAME).read_text())
        if not close(json.loads(json.dumps(rows)), committed):
            sys.exit(f"{NAME}: the committed numbers differ from the recomputed ones")
        print(f"{NAME}: equal within 1e-8")
    else:
        lines = [f'"{key}": [\n' + ",\n".join(json.dumps(row) for row in rows[key]) + "\n]" for key in rows]
        oracle.publish(NAME, "{\n" + ",\n".join(lines) + "\n}\n")
