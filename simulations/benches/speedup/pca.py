"""PCA of a climate field, against scikit-learn and the eigenvectors of the Gram matrix."""

import math
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import Any

import netCDF4
import numpy as np
import scipy.sparse.linalg

from .case import Case, Peer, Start

#: The number of modes that a job finds by default.
MODES = 10
PATTERNS = 60
#: With this many time steps, forming the Gram matrix is too slow to be worth timing.
GRAM_STEPS_MAX = 5000
#: The number of values that are generated at a time.
BLOCK_VALUES = 1 << 24
WRITERS_MAX = 10


@dataclass(frozen=True)
class Field:
    files: list[str]
    steps: int
    grid: tuple[int, int]

    def latitudes(self) -> Any:
        return np.linspace(-85, 85, self.grid[0])


def case(steps: int, grid: tuple[int, int], members: int = 1, zlib_level: int = 0) -> Case:
    """The field is noise plus `PATTERNS` patterns, whose variances fall as 1/k. Each member is a NetCDF file."""
    field = Field([f"{member}.nc" for member in range(members)], steps, grid)
    _write(field, zlib_level)
    spec = "climate_pca members=" + ",".join(f"@{name}" for name in field.files)
    # The tolerance is that of scikit-learn, which stops after a fixed number of iterations.
    return Case(spec, _peers(field, "f8"), _eigenvalues, tolerance=1e-3, float32_peers=_peers(field, "f4"))


def _write(field: Field, zlib_level: int) -> None:
    """Writes the members in parallel, because zlib compresses only about 40 MB per second."""
    rng: Any = np.random.default_rng(1)
    patterns = rng.standard_normal((PATTERNS, math.prod(field.grid)), dtype="f4")
    patterns /= np.arange(1, PATTERNS + 1, dtype="f4")[:, None] ** 0.5
    write = partial(_write_member, field, patterns, zlib_level)
    with ProcessPoolExecutor(min(len(field.files), WRITERS_MAX)) as writers:
        list(writers.map(write, field.files, rng.spawn(len(field.files))))


def _write_member(field: Field, patterns: Any, zlib_level: int, name: str, rng: Any) -> None:
    rows, columns = field.grid
    block_steps = max(1, BLOCK_VALUES // (rows * columns))
    storage: dict[str, Any] = {}
    if zlib_level:
        storage = {"zlib": True, "complevel": zlib_level, "chunksizes": (1, rows, columns)}
    with netCDF4.Dataset(name, "w") as file:
        file.createDimension("time", field.steps)
        file.createDimension("lat", rows)
        file.createDimension("lon", columns)
        file.createVariable("lat", "f8", "lat")[:] = field.latitudes()
        variable = file.createVariable("t", "f4", ("time", "lat", "lon"), **storage)
        amplitudes = rng.standard_normal((field.steps, PATTERNS), dtype="f4")
        for first in range(0, field.steps, block_steps):
            block = amplitudes[first : first + block_steps] @ patterns
            block += rng.standard_normal(block.shape, dtype="f4")
            block += 288
            variable[first : first + len(block)] = block.reshape(-1, rows, columns)


def _peers(field: Field, precision: str) -> dict[str, Peer]:
    def randomized(start: Start) -> Any:
        randomized_svd = import_module("sklearn.utils.extmath").randomized_svd
        start(1)
        return _solve(field, precision, lambda y: randomized_svd(y, MODES, random_state=1)[0])

    def gram(start: Start) -> Any:
        start(1)
        return _solve(field, precision, lambda y: scipy.sparse.linalg.eigsh(y @ y.T, MODES)[1])

    if field.steps < GRAM_STEPS_MAX:
        return {"sklearn": randomized, "gram": gram}
    return {"sklearn": randomized}


def _solve(field: Field, precision: str, find_pcs: Callable[[Any], Any]) -> Any:
    """Reads the field, saves its modes and returns their eigenvalues in descending order."""
    values: Any = np.empty((len(field.files), field.steps, *field.grid), precision)
    for member, name in enumerate(field.files):
        with netCDF4.Dataset(name) as file:
            file.set_auto_mask(False)
            values[member] = file["t"][:]
    values -= values.mean((0, 1), dtype="f8").astype(precision)
    values *= np.sqrt(np.cos(np.radians(field.latitudes(), dtype=precision)))[:, None]
    anomalies = values.reshape(len(field.files) * field.steps, -1)
    pcs = find_pcs(anomalies)
    eofs = np.ascontiguousarray(pcs.T) @ anomalies
    np.savez("modes", pcs, eofs)
    variances = np.square(eofs, dtype="f8").sum(1) / (len(anomalies) - 1)
    return np.sort(variances)[::-1]


def _eigenvalues(result: Any) -> list[float]:
    return [mode["value"] for mode in result["eigenvalues"]]
