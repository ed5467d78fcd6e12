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
empty/bin/pip install --quiet "$files"/*_"$(uname -m)".whl
empty/bin/python -c 'import forge_hub'
empty/bin/pip install --quiet matplotlib
installed=$SECONDS
cp "$here/first_result.py" .
empty/bin/python first_result.py
test -s first_result.png
echo "ok first result: $(wc -l < first_result.py) lines, $((SECONDS - began)) s, of which $((installed - began)) s in pip"
test -f empty/lib/python*/site-packages/forge_hub/py.typed
test -f empty/lib/python*/site-packages/snakemake_executor_plugin_forge/__init__.py
test -s empty/lib/python*/site-packages/forge_hub-*.dist-info/licenses/THIRD-PARTY-NOTICES

echo "== tarball"
tar --extract --file "$files"/*-"$(uname -m)".tar.gz
cmp forge-hub-*/forge empty/bin/forge
env forge-hub-*/forge --version
env forge-hub-*/forge-uv --version
empty/bin/uv --version

echo "== other platforms"
skip=$here/../../tests/support/skip
conda() { micromamba create --quiet --yes --channel conda-forge --prefix "$scratch/$1" "${@:2}"; }
if command -v micromamba >/dev/null && [ "$(uname -m)" = x86_64 ]; then
    conda glibc sysroot_linux-64=2.17
    old=$scratch/glibc/x86_64-conda-linux-gnu/sysroot/lib64
    empty/bin/python "$here/other_agent.py" "$old/ld-linux-x86-64.so.2" --library-path "$old" empty/bin/forge
else
    "$skip" "glibc 2.17 requires micromamba and x86-64"
fi
if compgen -G "$files/*-aarch64.tar.gz" >/dev/null && command -v qemu-aarch64-static >/dev/null; then
    mkdir arm && tar --extract --file "$files"/*-aarch64.tar.gz --directory arm --strip-components 1
    empty/bin/python "$here/other_agent.py" qemu-aarch64-static -L /usr/aarch64-linux-gnu arm/forge
else
    "$skip" "ARM requires release.sh --arch aarch64, and qemu-user-static"
fi
if command -v micromamba >/dev/null && command -v wine >/dev/null; then
    conda windows --platform win-64 "python=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')"
    empty/bin/pip install --quiet --platform win_amd64 --only-binary :all: --target windows/Lib/site-packages "$files"/*-any.whl
    # Wine 8 lacks this library of Windows 10, which the blake3 wheel needs (rust-lang/rust#128066).
    echo 'char SystemFunction036(void *, unsigned);
        int DllMainCRTStartup(void) { return 1; }
        __declspec(dllexport) int ProcessPrng(void *to, unsigned size) { return SystemFunction036(to, size); }' > prng.c
    # Unlike `cc`, `build-lib` does not spend minutes on compiling a C runtime first.
    "$python" -m ziglang build-lib -dynamic -target x86_64-windows-gnu -O ReleaseSmall -fno-compiler-rt prng.c -ladvapi32 \
        -femit-bin=windows/bcryptprimitives.dll
    # A script's project travels with each call. Within the repository, that would be thousands of files, which Wine
    # takes minutes to list.
    mkdir client && cp "$here/other_client.py" client
    WINEPREFIX=$scratch/wine WINEDEBUG=-all \
        empty/bin/python "$scratch/client/other_client.py" wine "$scratch/windows/python.exe"
else
    "$skip" "Windows requires micromamba and Wine"
fi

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
    "${isolated[@]}" "$here/check-debian.sh" "$files"/*_"$(dpkg --print-architecture)".deb pod-arguments
else
    "$here/../../tests/support/skip" "this requires the package, root and mount namespaces"
fi
echo "see tests/hosts for the Containerfile, and the units and the manifest under systemd and Kubernetes themselves"
echo OK
