"""Runs every `blas` operation at a realistic size, and compares the results with NumPy.

    FORGE=path/to/forge python blas.py [SIDE]

Submits to the current context. SIDE defaults to 4096. Exits with an error if a result is wrong or has a warning.
"""

import json
import os
import subprocess
import sys
import tempfile
import time

import numpy

FORGE = os.environ.get("FORGE", "forge")
SIDE = int(sys.argv[1]) if len(sys.argv) > 1 else 4096


def forge(*arguments):
    return subprocess.run([FORGE, *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def check(name, expected, *fields, **operands):
    """`expected` is computed in doubles. The output may differ from it by the rounding of its own dtype."""
    with tempfile.TemporaryDirectory() as folder:
        for field, array in operands.items():
            numpy.save(f"{folder}/{field}.npy", array)
        began = time.monotonic()
        job = forge("submit", "--detach", "blas", *fields, *(f"{field}=@{folder}/{field}.npy" for field in operands), "-o", "id")
        forge("job", "wait", job)
        result = json.loads(forge("job", "result", job, "-o", "json"))
        forge("blob", "get", result["C"]["digest"], f"{folder}/output.npy")
        seconds, found = time.monotonic() - began, numpy.load(f"{folder}/output.npy")
    error = float(abs(found - expected).max() / abs(expected).max())
    print(json.dumps({"case": name, "dtype": result["dtype"], "seconds": round(seconds, 1), "error": error}), flush=True)
    if found.shape != expected.shape or not error <= (1e-7 if result["dtype"] == "f32" else 1e-13) or result["warnings"]:
        sys.exit(f"{name}: wrong result: {result}")


rng = numpy.random.default_rng(1)
a, b = rng.standard_normal((2, SIDE, SIDE))
check("gemm", a @ b, A=a, B=b)
counts, single = rng.integers(-99, 99, (SIDE, SIDE)).astype(">i2", order="F"), b.astype("f4")
check("gemm of big-endian integers in Fortran order", counts @ single.astype("f8"), A=counts, B=single)
check("gemv", a @ b[0], "op=gemv", A=a, B=b[0])
check("syrk", a @ a.T, "op=syrk", A=a)
stack = a.reshape(-1)[: SIDE * SIDE // 64 * 64].reshape(-1, 8, 8)
check("gemm_batched", stack @ stack, "op=gemm_batched", A=stack, B=stack)
covariance = a @ a.T / SIDE + numpy.eye(SIDE)
check("cholesky", numpy.linalg.cholesky(covariance), "op=cholesky", A=covariance)
row = rng.uniform(250, 320, (1, SIDE * (SIDE + 64))).astype("f4")
check("long f32 sum", row.astype("f8") @ row.astype("f8").T, "op=syrk", A=row)
