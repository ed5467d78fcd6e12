#!/usr/bin/env bash
# Tests the Python package, and the types that it declares, from the source tree. Requires Python (see tests/python). FORGE is the
# binary to test (default: target/debug/forge). Arguments are passed to pytest.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
FORGE=$(realpath "${FORGE:-${CARGO_TARGET_DIR:-$here/../../target}/debug/forge}")
python=$("$here/../../tests/python" "$here/requirements-test.txt") ||
    { "$here/../../tests/support/skip" "the Python tests require Python and a package index"; exit; }
export FORGE
unset PYTHONDONTWRITEBYTECODE # The tests start hundreds of interpreters, and each would compile its imports again.
cd "$here"

"$python" -m mypy tests/typed_usage.py
# Each worker has its own hubs, and takes whole files, whose tests share more fixtures.
"$python" -m pytest -p no:cacheprovider --timeout 300 --numprocesses auto --maxprocesses 8 --dist loadfile "$@"
