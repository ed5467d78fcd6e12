#!/bin/sh
# Make only the missing results.
set -eu
for s in north south; do
    [ -e "results/$s.txt" ] || tail -n 1 "data/$s.csv" > "results/$s.txt"
done
