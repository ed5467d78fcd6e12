#!/usr/bin/env bash
# Links this package and the `forge` that `cargo run` has built into the active virtual environment, and installs the
# package's dependencies. It compiles nothing, whereas `pip install` of this folder builds an optimized `forge`.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
python=${VIRTUAL_ENV:?activate a virtual environment first}/bin/python
forge=$(realpath -m "${CARGO_TARGET_DIR:-$here/../../target}/debug/forge")
[ -x "$forge" ] || { echo "$forge does not exist; run \`cargo build\` first" >&2; exit 1; }

# Python 3.10 has no TOML parser.
mapfile -t dependencies < <(sed -n '/^dependencies = \[/,/^]/s/^ *"\(.*\)",$/\1/p' "$here/pyproject.toml")
"$python" -m pip install --quiet --only-binary :all: "${dependencies[@]}"
packages=$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
echo "$here" > "$packages/forge_hub.pth"
ln -sf "$forge" "$VIRTUAL_ENV/bin/forge"
