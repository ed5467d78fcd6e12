#!/bin/sh
# Add to the history.
set -eu
echo "second run" >> results/history.txt
