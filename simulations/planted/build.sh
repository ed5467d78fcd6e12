#!/usr/bin/env bash
# Builds one simulator from a copy of the repository with every patch in this directory applied, and prints its path.
set -euo pipefail
cd "$(dirname "$0")/../.."
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
unset RUSTFLAGS
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT

git ls-files -z --cached --others --exclude-standard | tar --null --ignore-failed-read -T - -cf - | tar -C "$stage" -xf -
cat simulations/planted/*.patch | patch -d "$stage" -p1 --silent --force --fuzz 0 --no-backup-if-mismatch >&2
cp simulations/planted/switch.rs "$stage/log/event/src/planted.rs"
echo 'pub mod planted;' >> "$stage/log/event/src/lib.rs"
# Without a version of their own, Cargo would take the patched crates for the real ones in the same target directory.
sed 's/^version = ".*"$/version = "0.0.0"/' Cargo.toml > "$stage/Cargo.toml"
grep -qx 'version = "0.0.0"' "$stage/Cargo.toml"
# An example shares the dependencies that `cargo test --workspace` has built.
mkdir -p "$stage/simulations/examples" "$CARGO_TARGET_DIR/planted"
cp simulations/src/bin/simulate.rs "$stage/simulations/examples/planted.rs"

# Unchanged files keep their times, so that Cargo rebuilds only what it has to.
rsync --recursive --links --checksum --delete "$stage/" "$CARGO_TARGET_DIR/planted/"
cargo build --quiet --manifest-path "$CARGO_TARGET_DIR/planted/Cargo.toml" --workspace --example planted
echo "$CARGO_TARGET_DIR/debug/examples/planted"
