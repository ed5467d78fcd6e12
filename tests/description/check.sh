#!/usr/bin/env bash
# Sends requests made from /openapi.json to a hub, and checks that both agree. Needs Python (see
# tests/python). FORGE is the program, or target/debug/forge.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
forge=$(realpath "${FORGE:-$here/../../target/debug/forge}")
export PYTHONDONTWRITEBYTECODE=1 SCHEMATHESIS_HOOKS=$here/hooks.py
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$folder"' EXIT
python=$("$here/../python" "$here/requirements.txt" "$folder/python") ||
    { echo "SKIPPED: schemathesis needs Python and a package index"; exit 0; }
export FORGE_CONFIG_DIR=$folder/config
"$forge" dev --agents 1 --listen 127.0.0.1:0 --data "$folder/hub" -o json >"$folder/ready" 2>"$folder/log" &
for _ in $(seq 300); do
    [ -s "$folder/ready" ] && break
    sleep 0.1
done
field() { "$python" -c 'import json, sys; print(json.load(open(sys.argv[1]))[sys.argv[2]])' "$folder/ready" "$1"; }
FORGE_URL=$(field url) FORGE_KEY=$(field key)
export FORGE_URL FORGE_KEY
# A job that is done and one that waits, so that requests have something to ask for. Without an agent, later jobs cost nothing.
"$forge" submit monte_carlo model=european spot=100 strike=105 rate=0.03 volatility=0.2 maturity=1 option=call samples=1e5 seed=1 --wait
"$forge" agents drain "$("$forge" agents list -o id)"
"$forge" submit null shards=3
cd "$folder" # for the files that schemathesis leaves
"$python" -m schemathesis.cli --config-file "$here/schemathesis.toml" run "$FORGE_URL/openapi.json" \
    --header "Authorization: Bearer $FORGE_KEY" --phases examples,coverage,fuzzing --max-time "${SECONDS_MAX:-300}"
