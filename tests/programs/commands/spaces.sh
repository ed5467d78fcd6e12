#!/bin/sh
# Use names with spaces.
set -eu
tr a-z A-Z < "data/field notes.txt" > "results/loud notes.txt"
