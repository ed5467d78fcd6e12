#!/usr/bin/env bash
# Checks that each planted bug violates the invariant named in its patch, on a seed that passes without the bug.
# `check.sh NAME…` checks only those bugs.
#   SEEDS=N         how many seeds to search if the one in the patch misses (default 200)
#   RECORD=1        writes the seeds that a search finds to the patches
#   SIMULATOR=PATH  uses a simulator that build.sh has built
set -uo pipefail
here=$(cd "$(dirname "$0")" && pwd)
simulator=${SIMULATOR:-$("$here/build.sh")} || exit 1
[ $# -gt 0 ] || set -- "$here"/*.patch

header() { sed -n "s/^# $1: //p" "$patch"; }

# Prints the first violation of the invariant, and its seed. A bug can make a simulation run forever, hence the timeout.
catch() {
    PLANTED_BUG=$name timeout "$1" "$simulator" "${@:2}" "${flags[@]}" --until "$invariant" 2> /dev/null |
        sed -n "/^  $invariant at /,\$p" | sed '/^  REPRODUCE /q'
}

declare -A controls
failed=()
for name in "$@"; do
    name=$(basename "$name" .patch)
    patch=$here/$name.patch began=$SECONDS
    invariant=$(header 'Caught by') || exit 1
    read -ra flags <<< "$(header Flags)"
    found=$(catch 300 --seed "$(header Seed)")
    [ -n "$found" ] || found=$(catch 1200 --seeds "${SEEDS:-200}" --twice 0)
    seed=${found##*seed=}
    control="--seed $seed ${flags[*]}"
    if [ -z "$found" ]; then
        echo "FAIL $name: $invariant was not violated ($((SECONDS - began)) s)"
        failed+=("$name")
    elif [ -z "${controls[$control]:-}" ] && ! PLANTED_BUG='' "$simulator" --seed "$seed" "${flags[@]}" > /dev/null; then
        echo "FAIL $name: the simulator fails without the bug on $control"
        failed+=("$name")
    else
        controls[$control]=passed
        printf 'ok %s (seed %s, %s s):%.200s\n' "$name" "$seed" $((SECONDS - began)) "${found%%$'\n'*}"
        [ -z "${RECORD:-}" ] || sed -i "s/^# Seed: .*/# Seed: $seed/" "$patch"
    fi
done
[ ${#failed[@]} -eq 0 ] || { echo "FAIL ${failed[*]}"; exit 1; }
echo "OK $# bugs, ${#controls[@]} control runs"
