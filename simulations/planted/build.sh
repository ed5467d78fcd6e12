#!/usr/bin/env bash
# Builds one simulator from a copy of the repository with every patch in this directory applied, and prints its path.
set -euo pipefail
cd "$(dirname "$0")/../.."
# In a shared target directory, Cargo would take the patched crates for the real ones.
out=${CARGO_TARGET_DIR:-$PWD/target}/planted
unset RUSTFLAGS
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT

git ls-files -z --cached --others --exclude-standard | tar --null --ignore-failed-read -T - -cf - | tar -C "$stage" -xf -
cat simulations/planted/*.patch | patch -d "$stage" -p1 --silent --force --fuzz 0 --no-backup-if-mismatch >&2
cp simulations/planted/switch.rs "$stage/log/event/src/planted.rs"
echo 'pub mod planted;' >> "$stage/log/event/src/lib.rs"

# Unchanged files keep their times, so that Cargo rebuilds only what it has to.
mkdir -p "$out"
rsync --recursive --links --checksum --delete "$stage/" "$out/source/"
cargo build --quiet --release --locked --manifest-path "$out/source/Cargo.toml" --target-dir "$out" \
    -p forge-simulations --bin simulate
echo "$out/release/simulate"
