#!/bin/sh
# Write through a link to a folder.
set -eu
ln -s results/old current
echo checked > current/status.txt
