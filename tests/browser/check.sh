#!/usr/bin/env bash
# Tests the dashboard in headless Chromium against a hub with sample data. Requires Python (see tests/python) and the
# programs that tests/install-tools installs: Chromium, ffmpeg, nginx and libfaketime.
#
# Usage: check.sh [TEST…], for example `check.sh auth keyboard`. Without arguments, all tests run.
#   FORGE        the binary to test (default: target/debug/forge)
#   SCREENSHOTS  a directory in which to save a screenshot of every page
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
chromium=$(command -v chromium) && "$chromium" --version >/dev/null 2>&1 || { "$here/../support/skip" "install chromium"; exit; }
command -v ffmpeg >/dev/null || { "$here/../support/skip" "install ffmpeg"; exit; }
python=$("$here/../python" "$here/requirements.txt") ||
    { "$here/../support/skip" "Playwright needs Python and a package index"; exit; }
PYTHONPATH=$here/../harness exec "$python" "$here/check.py" "$chromium" "$@"
