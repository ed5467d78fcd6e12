#!/usr/bin/env bash
# Checks out the last release of the previous cluster format, and prints its folder.
set -euo pipefail
cd "$(dirname "$0")/../.."
commit=fb7383023 # 0.4.0
folder=$(realpath -m "${CARGO_TARGET_DIR:-target}/previous/$commit")
if [ ! -d "$folder" ]; then
    git cat-file -e "$commit" || { echo "fetch the full history, which has the previous release" >&2; exit 1; }
    mkdir -p "$folder.partial"
    git archive "$commit" | tar -x -C "$folder.partial"
    mv "$folder.partial" "$folder"
fi
echo "$folder"
