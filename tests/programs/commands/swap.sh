#!/bin/sh
# Swap two mislabelled tables.
set -eu
cd data
mv north.csv spare
mv south.csv north.csv
mv spare south.csv
