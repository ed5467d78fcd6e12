#!/usr/bin/env bash
# Uses the dashboard of a busy hub in Chromium as people do, and looks at all of its pages. Needs Python (see
# tests/python) and the Debian packages `chromium` and `ffmpeg`. FORGE is the program, or target/debug/forge. Pictures of all pages go to
# the folder SCREENSHOTS, if it is set.
# Arguments choose parts: `check.sh admin keyboard`.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
forge=$(realpath "${FORGE:-${CARGO_TARGET_DIR:-$here/../../target}/debug/forge}")
chromium=$(command -v chromium) && "$chromium" --version >/dev/null 2>&1 || { echo "SKIPPED: install chromium"; exit 0; }
command -v ffmpeg >/dev/null || { echo "SKIPPED: install ffmpeg"; exit 0; }
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$folder"' EXIT
python=$("$here/../python" "$here/requirements.txt" "$folder/python") ||
    { echo "SKIPPED: Playwright needs Python and a package index"; exit 0; }
"$python" -B "$here/check.py" "$forge" "$chromium" "$folder" "$@" &
wait $!
