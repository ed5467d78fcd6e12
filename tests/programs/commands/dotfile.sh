#!/bin/sh
# Filter by a setting in a dotfile.
set -eu
. ./.analysisrc
awk -F, -v t="$THRESHOLD" 'NR > 1 && $2 > t' data/north.csv > warm.csv
