#!/bin/sh
# Correct a reading in place.
set -eu
sed -i.before 's/4.0/4.5/' data/north.csv
