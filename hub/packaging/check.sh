#!/usr/bin/env bash
# Installs and uses the files that release.sh has built, without changing this machine. Requires Python (see
# tests/python) and a package index. The Debian package is skipped unless this runs as root, with mount namespaces.
#   check.sh [DIR]   DIR has the files (default: target/release-files)
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
files=$(realpath -e "${1:-${CARGO_TARGET_DIR:-$here/../../target}/release-files}")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'echo "FAIL check.sh, line $LINENO: $BASH_COMMAND"' ERR
# Under root, tasks run as another user, who has to reach the interpreter.
umask 022
chmod 755 "$scratch"
python=$("$here/../../tests/python" "$here/requirements.txt")
unset "${!FORGE@}" PYTHONPATH
export FORGE_CONFIG_DIR=$scratch/config MPLCONFIGDIR=$scratch/matplotlib
(cd "$files" && sha256sum --check --quiet SHA256SUMS)
cd "$scratch"

echo "== wheel"
"$python" -m venv empty
began=$SECONDS
empty/bin/pip install --quiet "$files"/*.whl
empty/bin/python -c 'import forge_hub'
empty/bin/pip install --quiet matplotlib
installed=$SECONDS
cp "$here/first_result.py" .
empty/bin/python first_result.py
test -s first_result.png
echo "ok first result: $(wc -l < first_result.py) lines, $((SECONDS - began)) s, of which $((installed - began)) s in pip"
test -f empty/lib/python*/site-packages/forge_hub/py.typed
test -s empty/lib/python*/site-packages/forge_hub-*.dist-info/licenses/THIRD-PARTY-NOTICES

echo "== tarball"
tar --extract --file "$files"/*.tar.gz
cmp forge-hub-*/forge empty/bin/forge
env forge-hub-*/forge --version

echo "== Kubernetes manifest"
"$python" - "$here/kubernetes.yaml" > pod-arguments <<'PYTHON'
import sys, kubernetes_validate, yaml
deployment = yaml.safe_load(open(sys.argv[1]))
kubernetes_validate.validate(deployment, kubernetes_validate.utils.latest_version(), strict=True)
print(*deployment["spec"]["template"]["spec"]["containers"][0]["args"], sep="\n")
PYTHON

echo "== Debian package"
isolated=(unshare --mount --pid --fork --kill-child --mount-proc)
if compgen -G "$files/*.deb" >/dev/null && "${isolated[@]}" true 2>/dev/null; then
    "${isolated[@]}" "$here/check-debian.sh" "$files"/*.deb pod-arguments
else
    "$here/../../tests/support/skip" "this requires the package, root and mount namespaces"
fi
echo "not checked: the Containerfile, and the units and the manifest under systemd and Kubernetes themselves"
echo OK
