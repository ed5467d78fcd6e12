#!/bin/sh
# Set the results aside and start afresh.
set -eu
mv results previous
mkdir results
echo fresh > results/history.txt
