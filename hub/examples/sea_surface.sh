#!/bin/sh
# Computes EOFs of Pacific sea surface temperature anomalies (November to March).
set -eu
if [ ! -f sst_ndjfm_anom.nc ]; then
    python3 -m pip download --quiet --no-deps --dest . eofs==2.0.0
    python3 - << 'P'
import glob, zipfile
with zipfile.ZipFile(glob.glob("eofs-2.0.0*.whl")[0]) as wheel:
    name = next(n for n in wheel.namelist() if n.endswith("sst_ndjfm_anom.nc"))
    open("sst_ndjfm_anom.nc", "wb").write(wheel.read(name))
P
fi
id=$(forge submit climate_pca members=@sst_ndjfm_anom.nc modes=4 -o id)
forge job result "$id"
forge job result "$id" --plot sea_surface.svg
