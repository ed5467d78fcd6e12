#!/bin/sh
# Keep a result under a second name.
set -eu
ln results/north.txt results/kept.txt
