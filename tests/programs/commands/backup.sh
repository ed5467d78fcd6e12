#!/bin/sh
# Copy a tree through tar.
set -eu
mkdir backup
tar cf - data | tar xf - -C backup
