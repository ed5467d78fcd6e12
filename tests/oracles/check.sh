#!/usr/bin/env bash
# Recomputes every committed number and compares byte for byte. Needs Python (see tests/python).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python=$("$here/../python" "$here/requirements.txt" "$folder")
for script in elementary sums paths closed_forms functions models model_forms blas cat_model climate_pca netcdf tables; do
    "$python" -B "$here/$script.py" --check
done
