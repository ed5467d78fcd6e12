#!/usr/bin/env bash
# Runs the README's two commands in a clone of HEAD, as an ordinary user of a minimal Debian that has only the
# prerequisites which the README names, and prints the time and disk space that they take. In between, it follows the
# README's setup without the Rust toolchain, and makes a Python call. Last, it runs the README's examples.
# With CLONE_ROOT=DIR, that system and its build are kept there for the next run.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
umask 022

install_system() {
    . /etc/os-release
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    # This machine's certificates and host names let Cargo through a proxy.
    unshare --mount mmdebstrap --quiet --variant=apt --dpkgopt=force-unsafe-io \
        --include=ca-certificates,curl,gcc,git,jq,libc6-dev,mount,procps,python3-venv \
        --customize-hook='copy-in /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs' \
        --customize-hook='copy-in /etc/hosts /etc' \
        "$VERSION_CODENAME" "$CLONE_ROOT" "deb $mirror $VERSION_CODENAME main"
    useradd --root "$CLONE_ROOT" --create-home anna
}

# Runs in a mount namespace of its own. After a `chroot`, the kernel would deny the sandbox its user namespaces.
enter_system() {
    mount --bind "$CLONE_ROOT" "$CLONE_ROOT"
    for folder in dev proc sys; do
        mount --rbind /$folder "$CLONE_ROOT/$folder"
    done
    mount --bind --read-only "$(rustc --print sysroot)" "$CLONE_ROOT/opt"
    cd "$CLONE_ROOT"
    pivot_root . mnt
    hash -r
    umount --lazy /mnt
    exec setpriv --reuid anna --regid anna --init-groups --reset-env bash -exc '
        PATH=/opt/bin:$PATH
        cd
        [ -d forge ] || git clone --quiet /forge.bundle forge
        cd forge
        git fetch --quiet origin HEAD
        git checkout --quiet FETCH_HEAD
        time cargo run -- demo
        (
            PATH=${PATH#/opt/bin:}
            python3 -m venv --clear .venv
            . .venv/bin/activate
            hub/python/develop.sh
            python -c "import forge_hub; assert forge_hub.local().map(abs, [-1]) == [1]"
        )
        time cargo test --workspace --no-run
        time cargo test --workspace --no-fail-fast
        du -sh target
        python=$(realpath -s "$(tests/python hub/python/requirements-test.txt)")
        FORGE=$PWD/target/debug/forge env -C tests/system \
            "$python" -m pytest "test_manual.py::test_page_works_as_written[README.md]"'
}

[ "${1:-}" != --enter ] || enter_system
command -v mmdebstrap > /dev/null && [ $UID = 0 ] || exec "$here/../support/skip" "the clean clone requires root and mmdebstrap"
if [ -z "${CLONE_ROOT:-}" ]; then
    scratch=$(mktemp -d)
    trap 'rm -rf --one-file-system "$scratch"' EXIT
    chmod a+rx "$scratch"
    CLONE_ROOT=$scratch/root
fi
CLONE_ROOT=$(realpath -m "$CLONE_ROOT")
[ -d "$CLONE_ROOT/home/anna" ] || install_system
git -C "$here" bundle create --quiet "$CLONE_ROOT/forge.bundle" HEAD
CLONE_ROOT=$CLONE_ROOT unshare --mount "$here/clone.sh" --enter
