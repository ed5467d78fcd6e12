#!/usr/bin/env bash
# Rehearses upgrades from the binary OLD to NEW, which has the next cluster format; see README.md.
#
# Usage: check.sh OLD NEW [SCENARIO…]
#   OLD_PACKAGE=DIR   the folder that contains the old release's `forge_hub` (default: hub/python)
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
FORGE=$(realpath "${1:?expected the old binary}")
NEW_FORGE=$(realpath "${2:?expected the new binary}")
package=$(realpath "$here/../../hub/python")
PYTHONPATH=$(realpath "${OLD_PACKAGE:-$package}"):$(realpath "$here/../harness")
export FORGE NEW_FORGE PYTHONPATH
python=$("$here/../python" "$package/requirements-test.txt") ||
    exec "$here/../support/skip" 'the upgrade rehearsal requires Python and a package index'
exec "$python" -u "$here/rehearse.py" "${@:3}"
