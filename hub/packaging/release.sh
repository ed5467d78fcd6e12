#!/usr/bin/env bash
# Builds the release files for one architecture into target/release-files: a wheel, a tarball and a Debian package, which
# contain the same binary for glibc 2.17 and later, and a pure-Python wheel for every other platform. Requires Linux, Rust,
# Python (see tests/python), and dpkg for the Debian package. SHA256SUMS has the checksums, and check.sh tests the files.
#   release.sh [--profile NAME] [--arch x86_64|aarch64]   NAME is a Cargo profile (default: dist)
# Another architecture than this machine's also requires Rust's standard library for it, qemu-user-static, and Debian's
# libc6-arm64-cross or libc6-amd64-cross.
set -euo pipefail
profile=dist arch=$(uname -m)
while [ $# -gt 0 ]; do
    case "$1 ${2:-}" in
    "--profile "?*) profile=$2 ;;
    "--arch x86_64" | "--arch aarch64") arch=$2 ;;
    *) echo "usage: release.sh [--profile NAME] [--arch x86_64|aarch64]" >&2; exit 2 ;;
    esac
    shift 2
done
target=$arch-unknown-linux-gnu emulator=()
[ "$arch" = x86_64 ] && debian_arch=amd64 || debian_arch=arm64
[ "$arch" = "$(uname -m)" ] || emulator=("qemu-$arch-static" -L "/usr/$arch-linux-gnu")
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
rm -f "$out"/*{"$arch","$debian_arch",-any}.*
mkdir -p "$out" "$scratch/docs"

cd "$here/../python"
# Zig links against an old glibc, and maturin checks that no newer symbol has slipped in.
PATH=$(dirname "$python"):$PATH "$python" -m maturin build --locked --profile "$profile" --strip \
    --target "$target" --zig --compatibility manylinux2014 --out "$scratch/built"
cp ../docs/LICENSE-APACHE ../docs/LICENSE-MIT "$scratch/docs"
"$python" "$here/notices.py" "$target" > "$scratch/docs/THIRD-PARTY-NOTICES"
cd "$scratch"

echo "== wheel"
# It is repacked because maturin takes no licence from outside hub/python.
"$python" -m wheel unpack --dest unpacked built/*.whl >/dev/null
forge=$(echo "$scratch"/unpacked/*/*.data/scripts/forge)
chmod 755 "$forge"
run() { "${emulator[@]}" "$forge" "$@"; }
cp -r docs "$(echo unpacked/*/*.dist-info)/licenses"
"$python" -m wheel pack --dest-dir "$out" unpacked/* >/dev/null
cp -r unpacked/* pure
rm -rf pure/*.data pure/*.dist-info/{sboms,licenses/THIRD-PARTY-NOTICES}
sed -i -e '/^Tag: /d' -e 's/^Root-Is-Purelib: .*/Root-Is-Purelib: true\nTag: py3-none-any/' pure/*.dist-info/WHEEL
"$python" -m wheel pack --dest-dir "$out" pure >/dev/null
version=$(run --version | cut -d ' ' -f 2)
cp "$here"/../docs/{changelog,release-notes}.md docs

# The wheel depends on uv, and the other files contain it.
"$python" "$here/fetch-uv.py" . --arch "$arch"
mv LICENSE-UV docs

echo "== tarball"
name=forge-hub-$version-linux-$arch
cp -r docs "$name"
cp "$forge" forge-uv "$name"
tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" "$name" |
    gzip -n > "$out/$name.tar.gz"

echo "== Debian package"
if command -v dpkg-deb >/dev/null; then
    # put MODE PATH: creates a file of the package from stdin.
    put() { install -D -m "$1" /dev/stdin "package/$2"; }
    put 755 usr/bin/forge < "$forge"
    put 755 usr/bin/forge-uv < forge-uv
    run completions bash | put 644 usr/share/bash-completion/completions/forge
    run completions fish | put 644 usr/share/fish/vendor_completions.d/forge.fish
    run completions zsh | put 644 usr/share/zsh/vendor-completions/_forge
    cat docs/LICENSE-{MIT,APACHE,UV} docs/THIRD-PARTY-NOTICES | put 644 usr/share/doc/forge-hub/copyright
    gzip -9n < docs/changelog.md | put 644 usr/share/doc/forge-hub/changelog.gz
    gzip -9n < docs/release-notes.md | put 644 usr/share/doc/forge-hub/NEWS.gz
    for service in forge-agent forge-node; do
        put 644 "usr/lib/systemd/system/$service.service" < "$here/systemd/$service.service"
        put 644 "etc/default/$service" < "$here/systemd/$service.default"
    done
    put 644 etc/needrestart/conf.d/forge-hub.conf < "$here/debian/needrestart.conf"
    for script in postinst postrm prerm; do
        put 755 "DEBIAN/$script" < "$here/debian/$script"
    done
    (cd package && find etc -type f -printf '/%p\n' | sort) | put 644 DEBIAN/conffiles
    (cd package && find usr -type f -exec md5sum {} + | sort -k 2) | put 644 DEBIAN/md5sums
    sed -e "s/@VERSION@/${version/-/\~}/" -e "s/@ARCHITECTURE@/$debian_arch/" \
        -e "s/@KIB@/$(du -sk --apparent-size package/usr | cut -f 1)/" \
        "$here/debian/control" | put 644 DEBIAN/control
    dpkg-deb --root-owner-group -Zxz -z3 --build package "$out" >/dev/null
else
    "$here/../../tests/support/skip" "the Debian package requires dpkg"
fi

cd "$out"
sha256sum forge* > SHA256SUMS
du -h "$out"/forge*
