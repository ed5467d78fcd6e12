#!/usr/bin/env bash
# Lints, type-checks and tests the Python package from the source tree. Requires Python (see tests/python). FORGE is the
# binary to test (default: target/debug/forge). Arguments are passed to pytest.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
FORGE=$(realpath "${FORGE:-${CARGO_TARGET_DIR:-$here/../../target}/debug/forge}")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
# Under root, tasks run as another user, who has to reach the interpreter.
chmod 755 "$scratch"
python=$("$here/../../tests/python" "$here/requirements-test.txt" "$scratch/python") ||
    { echo "SKIPPED: the Python tests require Python and a package index"; exit 0; }
export FORGE PYTHONDONTWRITEBYTECODE=1 RUFF_NO_CACHE=true
cd "$here"

worker=../agent/src/executors/python/worker.py
"$python" -m ruff format --config pyproject.toml --check . "$worker"
"$python" -m ruff check --config pyproject.toml . "$worker"
"$python" -m mypy --cache-dir "$scratch/mypy"
"$python" -m mypy --cache-dir "$scratch/mypy" "$worker"
"$python" -m pytest -p no:cacheprovider --timeout 300 "$@"
