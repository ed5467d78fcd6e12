#!/bin/sh
# Clear the results and run the package.
set -eu
rm -r results
mkdir results
python3 -m climate
