#!/usr/bin/env bash
# Runs CPython's tests of ProcessPoolExecutor or of Pool against ours, or joblib's tests of loky against our backend.
# exceptions.py lists those that do not apply. CPython's are in Debian 12's libpython3.11-testsuite, and require Python
# 3.11. FORGE is the binary to test, which should be an optimized one, since both suites depend on timing.
#   check.sh cpython|pool|joblib [PYTEST ARGUMENT…]
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd) root=$here/../../../..
python=$("$root/tests/python" "$here/../../requirements-test.txt")
FORGE=$(realpath "${FORGE:-${CARGO_TARGET_DIR:-$root/target}/release/forge}")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
# The tests start interpreters that ignore PYTHONPATH.
"$python" -m venv --without-pip venv
site=$(echo venv/lib/python*/site-packages)
{ "$python" -c 'import site; print(*site.getsitepackages(), sep="\n")'; realpath "$here" "$here/../.."; } > "$site/paths.pth"
echo 'import substitute' > "$site/substitute.pth"
case ${1:-} in
cpython | pool)
    if ! "$python" -c 'import sys; sys.exit(sys.version_info[:2] != (3, 11))' || [ ! -f /usr/lib/python3.11/test/test_concurrent_futures.py ]; then
        "$root/tests/support/skip" "this requires Python 3.11 and libpython3.11-testsuite"
        exit
    fi
    mkdir first && ln -s /usr/lib/python3.11/test first
    echo "import sys; sys.path.insert(0, '$scratch/first')" > "$site/first.pth"
    tests=(test.test_concurrent_futures -k ProcessPoolSpawn)
    [ "$1" = cpython ] || tests=(test.test_multiprocessing_spawn -k WithProcessesTestPool)
    ;;
joblib) tests=(joblib.test.test_parallel -k loky) ;;
*) echo "usage: check.sh cpython|pool|joblib [PYTEST ARGUMENT…]" >&2; exit 2 ;;
esac
FORGE=$FORGE PEER=$1 venv/bin/python -m pytest -p no:cacheprovider -p exceptions --timeout 120 -q --disable-warnings --pyargs "${tests[@]}" "${@:2}"
