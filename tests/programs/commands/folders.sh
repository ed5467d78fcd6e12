#!/bin/sh
# Lay out folders, some of them empty.
set -eu
mkdir -p runs/1/plots runs/2/plots
cp config.json runs/1/
