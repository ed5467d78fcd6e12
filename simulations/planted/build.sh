#!/usr/bin/env bash
# Builds one simulator from a copy of the repository with every patch in this directory applied, and prints its path.
set -euo pipefail
cd "$(dirname "$0")/../.."

# Prints a patch that adds switch.rs to `forge-event`. `diff` exits with 1 when it finds a difference.
add_switch() {
    local root=log/event/src/lib.rs
    { cat $root; echo 'pub mod planted {'; cat simulations/planted/switch.rs; echo '}'; } |
        diff --unified --label a/$root --label b/$root $root - || [ $? = 1 ]
}

folder=$(add_switch | cat - simulations/planted/*.patch |
    tests/support/build-patched planted release -p forge-simulations --bin simulate)
echo "$folder/simulate"
