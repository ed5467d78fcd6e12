#!/usr/bin/env bash
# Upgrades from the previous release's binary OLD to NEW, which has the next cluster format; see README.md.
#
# Usage: check.sh OLD NEW [SCENARIO…]
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
FORGE=$(realpath "${1:?expected the old binary}")
NEW_FORGE=$(realpath "${2:?expected the new binary}")
PYTHONPATH=$("$here/previous.sh")/hub/python:$(realpath "$here/../harness")
export FORGE NEW_FORGE PYTHONPATH
python=$("$here/../python" "$here/../../hub/python/requirements-test.txt") ||
    exec "$here/../support/skip" 'the upgrade requires Python and a package index'
exec "$python" -u "$here/rehearse.py" "${@:3}"
