#!/bin/sh
# Count the rows of each table.
set -eu
wc -l data/*.csv > results/counts.txt
