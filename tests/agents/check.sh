#!/usr/bin/env bash
# Runs the conformance test for agents; see README.md. Requires Python (see tests/python).
#
# Usage: check.sh [PART]     The default is `reference`.
#   reference   the reference agent in Python
#   forge       our own agent
#   faults      the reference agent with planted faults, each of which has to be named
#
# FORGE is the binary to test (default: target/debug/forge).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
example=$here/../../hub/examples/agent
python=$("$here/../python" "$example/requirements.txt") ||
    exec "$here/../support/skip" 'the reference agent requires Python 3.11 and a package index'

case ${1:-reference} in
reference)
    exec "$python" "$here/conformance.py" -- \
        "$python" "$example/agent.py" '{token}' --data '{data}' --cpus 2 --run-commands-unconfined-for '{project}'
    ;;
forge)
    exec "$python" "$here/conformance.py" -- \
        forge agent run --token '{token}' --data '{data}' --cpus 2 --allow-project '{project}'
    ;;
faults) exec "$python" "$here/faults.py" ;;
*)
    sed -n '2,/^set/s/^# \?//p' "$0" >&2
    exit 2
    ;;
esac
