"""The parts of workloads.py: a module for each kind, and the measurements that they share."""

import os

# OpenBLAS reads its variables when NumPy is imported, so they are set before any module of this package runs.
os.environ.update(OPENBLAS_NUM_THREADS="1", OMP_NUM_THREADS="1")
for variable in ("OPENBLAS_CORETYPE", "OPENBLAS_L2_SIZE", "FORGE_URL", "FORGE_KEY", "FORGE_CA"):
    os.environ.pop(variable, None)
