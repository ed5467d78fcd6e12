#!/usr/bin/env bash
# Builds the manual as a site in target/site, and fails on any broken link. `build.sh serve` previews it instead.
#
# Requires Python (see tests/python). FORGE is the binary whose help is the CLI reference (default: target/debug/forge).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$here/../../..
target=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")
FORGE=$(realpath -m "${FORGE:-$target/debug/forge}")
[ -x "$FORGE" ] || { echo "$FORGE does not exist; run \`cargo build\`, or set FORGE" >&2; exit 1; }
python=$("$root/tests/python" "$here/requirements.txt") ||
    exec "$root/tests/support/skip" 'the site requires Python and a package index'
export FORGE NO_MKDOCS_2_WARNING=1
[ "${1:-}" != serve ] || exec "$python" -m mkdocs serve --config-file "$here/mkdocs.yml"
"$python" -m mkdocs build --strict --config-file "$here/mkdocs.yml" --site-dir "$target/site"
