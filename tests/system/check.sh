#!/usr/bin/env bash
# Tests the whole system as its users see it, through the CLI and the Python package, and runs the examples of the
# manual. Requires Python (see tests/python). FORGE is the binary to test (default: target/debug/forge). Arguments are
# passed to pytest.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
FORGE=$(realpath "${FORGE:-${CARGO_TARGET_DIR:-$here/../../target}/debug/forge}")
python=$("$here/../python" "$here/../../hub/python/requirements-test.txt") ||
    { "$here/../support/skip" "the system tests require Python and a package index"; exit; }
export FORGE
unset PYTHONDONTWRITEBYTECODE # The tests start hundreds of interpreters, and each would compile its imports again.
cd "$here"

# Each worker has its own hubs, and takes whole files, whose tests share more fixtures.
"$python" -m pytest -p no:cacheprovider --timeout 300 --numprocesses auto --maxprocesses 8 --dist loadfile "$@"
