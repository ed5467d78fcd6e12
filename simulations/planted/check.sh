#!/usr/bin/env bash
# Applies each patch in this directory to a copy of the repository, runs the simulator, and expects the invariant named in
# the patch to fail. `check.sh NAME…` runs only the named patches. Each patch needs a build, which takes minutes.
set -uo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
copy=$root/target/planted
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$root/target} CARGO_INCREMENTAL=1 CARGO_TERM_COLOR=never
unset RUSTFLAGS
# Every bug needs its own build, so trade optimisation for compile time.
export CARGO_PROFILE_RELEASE_LTO=false CARGO_PROFILE_RELEASE_CODEGEN_UNITS=256
seeds=${SEEDS:-60}
names=("$@")
if [ ${#names[@]} -eq 0 ]; then
    for patch in "$here"/*.patch; do names+=("$(basename "$patch" .patch)"); done
fi

# Copy the tracked files, but keep newer ones so that cargo rebuilds whatever a previous patch touched.
mkdir -p "$copy"
git -C "$root" ls-files -z | tar -C "$root" --null -T - -cf - | tar -C "$copy" --keep-newer-files -xf - 2> /dev/null
cd "$copy" || exit 1

missed=()
for name in "${names[@]}"; do
    patch=$here/$name.patch
    invariant=$(sed -n 's/^# Caught by: //p' "$patch")
    read -ra flags <<< "$(sed -n 's/^# Flags: //p' "$patch")"
    began=$SECONDS
    if ! patch -s -p1 < "$patch"; then
        echo "FAIL $name: the patch does not apply"
        missed+=("$name")
        continue
    fi
    if cargo build --quiet --release --locked --workspace --bin simulate; then
        # A bug can also make a simulation run indefinitely, hence the timeout.
        found=$(timeout 300 "$CARGO_TARGET_DIR/release/simulate" --seeds "$seeds" --twice 0 --until "$invariant" \
            "${flags[@]}" 2>&1 | grep -E -m 1 "^  $invariant at ")
    else
        found=""
    fi
    patch -s -R -p1 < "$patch"
    if [ -n "$found" ]; then
        echo "ok $name ($((SECONDS - began)) s):$found"
    else
        echo "FAIL $name: $invariant did not fail on $seeds seeds ($((SECONDS - began)) s)"
        missed+=("$name")
    fi
done
[ ${#missed[@]} -eq 0 ] && echo "OK ${#names[@]} bugs" || { echo "FAIL ${missed[*]}"; exit 1; }
