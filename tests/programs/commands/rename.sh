#!/bin/sh
# Rename a result.
set -eu
mv results/north.txt results/north-v1.txt
