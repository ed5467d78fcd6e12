"""Matrix jobs, against OpenBLAS. They are compared by the last row of the output."""

from functools import partial
from typing import Any

import numpy as np
import scipy.linalg

from .case import Case, Start

TOLERANCE = 1e-4


def product(order: int, dtype: str = "f8") -> Case:
    a = np.random.default_rng(1).random((order, order), dtype)
    np.save("A", a)
    np.save("B", a[::-1].T.copy())

    def multiply(precision: str, start: Start) -> Any:
        start(1)
        left = np.load("A.npy").astype(precision, copy=False)
        right = np.load("B.npy").astype(precision, copy=False)
        return _save((left @ right).astype(dtype, copy=False))

    peers = {"openblas": partial(multiply, "f8")}
    float32_peers = {"openblas": partial(multiply, "f4")} if dtype == "f4" else {}
    return Case("blas op=gemm A=@A.npy B=@B.npy", peers, _last_row, TOLERANCE, float32_peers)


def gram(rows: int, columns: int) -> Case:
    np.save("A", np.random.default_rng(1).random((rows, columns)))

    def multiply(start: Start) -> Any:
        start(1)
        a = np.load("A.npy")
        return _save(a.T @ a)

    return Case("blas op=syrk A=@A.npy transA=true", {"openblas": multiply}, _last_row, TOLERANCE)


def cholesky(order: int) -> Case:
    noise = np.random.default_rng(1).random((order, order))
    symmetric = noise + noise.T
    symmetric[np.diag_indices(order)] += order
    np.save("A", symmetric)

    def factor(start: Start) -> Any:
        start(1)
        a = np.load("A.npy")
        # The transpose is in Fortran order, so LAPACK needs no copy.
        upper = scipy.linalg.cholesky(a.T, overwrite_a=True, check_finite=False)
        return _save(upper.T)

    return Case("blas op=cholesky A=@A.npy", {"openblas": factor}, _last_row, TOLERANCE)


def _save(output: Any) -> Any:
    """Writes a peer's output, and returns its last row."""
    np.save("C", output)
    return output[-1]


def _last_row(_result: Any) -> Any:
    return np.load("out/C.npy", mmap_mode="r")[-1]
