#!/usr/bin/env bash
# Builds the release files for this machine's architecture into target/release-files: the wheel, a tarball and a Debian
# package, which all contain the same binary. Requires Linux, Rust, Python (see tests/python) and binutils, and dpkg-dev
# for the Debian package. check.sh tests the result.
#   release.sh [--profile NAME]   NAME is a Cargo profile (default: dist)
set -euo pipefail
case "$#:${1:-}" in
0:) profile=dist ;;
2:--profile) profile=$2 ;;
*) echo "usage: release.sh [--profile NAME]" >&2; exit 2 ;;
esac
here=$(cd "$(dirname "$0")" && pwd)
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$here/../../target}")
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$here" log -1 --format=%ct 2>/dev/null || date +%s)}
export CARGO_TARGET_DIR SOURCE_DATE_EPOCH
unset RUSTFLAGS # It would override the flags in .cargo/config.toml.
umask 022
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
python=$("$here/../../tests/python" "$here/requirements.txt")
out=$CARGO_TARGET_DIR/release-files
rm -rf "$out"
mkdir -p "$out" "$scratch/docs"

cd "$here/../python"
"$python" -m maturin build --locked --profile "$profile" --out "$scratch/built"
cp ../docs/LICENSE-APACHE ../docs/LICENSE-MIT "$scratch/docs"
"$python" "$here/notices.py" > "$scratch/docs/THIRD-PARTY-NOTICES"
cd "$scratch"

echo "== wheel"
# It is repacked because maturin's --strip compiles again, and because it takes no licence from outside hub/python.
"$python" -m wheel unpack --dest unpacked built/*.whl >/dev/null
forge=$(echo "$scratch"/unpacked/*/*.data/scripts/forge)
chmod 755 "$forge"
strip "$forge"
cp -r docs "$(echo unpacked/*/*.dist-info)/licenses"
"$python" -m wheel pack --dest-dir "$out" unpacked/* >/dev/null
version=$("$forge" --version | cut -d ' ' -f 2)
cp "$here/../docs/changelog.md" docs

echo "== tarball"
name=forge-hub-$version-linux-$(uname -m)
cp -r docs "$name"
cp "$forge" "$name"
tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" "$name" |
    gzip -n > "$out/$name.tar.gz"

echo "== Debian package"
if command -v dpkg-shlibdeps >/dev/null; then
    # put MODE PATH: creates a file of the package from stdin.
    put() { install -D -m "$1" /dev/stdin "package/$2"; }
    put 755 usr/bin/forge < "$forge"
    "$forge" completions bash | put 644 usr/share/bash-completion/completions/forge
    "$forge" completions fish | put 644 usr/share/fish/vendor_completions.d/forge.fish
    "$forge" completions zsh | put 644 usr/share/zsh/vendor-completions/_forge
    cat docs/LICENSE-MIT docs/LICENSE-APACHE docs/THIRD-PARTY-NOTICES | put 644 usr/share/doc/forge-hub/copyright
    gzip -9n < docs/changelog.md | put 644 usr/share/doc/forge-hub/changelog.gz
    for service in forge-agent forge-node; do
        put 644 "usr/lib/systemd/system/$service.service" < "$here/systemd/$service.service"
        put 644 "etc/default/$service" < "$here/systemd/$service.default"
    done
    for script in postinst postrm prerm; do
        put 755 "DEBIAN/$script" < "$here/debian/$script"
    done
    (cd package && find etc -type f -printf '/%p\n' | sort) | put 644 DEBIAN/conffiles
    (cd package && find usr -type f -exec md5sum {} + | sort -k 2) | put 644 DEBIAN/md5sums
    # dpkg-shlibdeps insists on a source package.
    install -D /dev/null debian/control
    libraries=$(dpkg-shlibdeps -O package/usr/bin/forge)
    sed -e "s/@VERSION@/${version/-/\~}/" -e "s/@ARCHITECTURE@/$(dpkg --print-architecture)/" \
        -e "s/@LIBRARIES@/${libraries#shlibs:Depends=}/" -e "s/@KIB@/$(du -sk --apparent-size package/usr | cut -f 1)/" \
        "$here/debian/control" | put 644 DEBIAN/control
    dpkg-deb --root-owner-group -Zxz -z3 --build package "$out" >/dev/null
else
    "$here/../../tests/support/skip" "the Debian package requires dpkg-dev"
fi

cd "$out"
sha256sum forge* > SHA256SUMS
du -h "$out"/forge*
