#!/bin/sh
# Empty the history and leave a marker.
set -eu
: > results/history.txt
touch results/.done
