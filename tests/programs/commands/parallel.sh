#!/bin/sh
# Sort the tables in place, both at once.
set -eu
for f in data/*.csv; do LC_ALL=C sort -r -o "$f" "$f" & done
wait
