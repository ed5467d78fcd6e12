#!/bin/sh
# Link to the latest result.
set -eu
ln -s north.txt results/latest.txt
