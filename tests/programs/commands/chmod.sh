#!/bin/sh
# Change only a file's mode.
set -eu
chmod +x helpers.py
