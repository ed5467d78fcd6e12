#!/usr/bin/env bash
# Recomputes every committed number and compares byte for byte. Needs Python (see tests/python).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
python=$("$here/../python" "$here/requirements.txt")
for script in elementary sums paths closed_forms functions models model_forms blas cat_model climate_pca netcdf tables; do
    "$python" "$here/$script.py" --check
done
