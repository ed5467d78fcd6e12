#!/bin/sh
# List the data's checksums.
set -eu
find data -type f -exec cksum {} + | LC_ALL=C sort > checksums.txt
