#!/usr/bin/env bash
# Runs Snakemake's own workflows locally and on a hub; see README.md. FORGE is the binary to test (default:
# target/debug/forge).
#
# Usage: check.sh SOURCE [--seed N] [--count N] [--work DIR] [--draw] [--only NAME…]
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
skip() { exec "$here/../support/skip" "the Snakemake workflows require $1"; }

FORGE=$(realpath -m "${FORGE:-${CARGO_TARGET_DIR:-$here/../../target}/debug/forge}")
package=$(realpath "$here/../../hub/python")
export FORGE PYTHONPATH=$package:$here/../harness
unset PYTHONDONTWRITEBYTECODE # Compiling Snakemake again would take most of the CPU time of each job.

[ -n "${1:-}" ] || skip "a checkout of Snakemake's source"
for program in bwa samtools bcftools wgsim; do
    command -v $program > /dev/null || skip $program
done
python=$("$here/../python" "$here/requirements.txt") || skip 'Python and a package index'
PATH=$(dirname "$python"):$PATH exec "$python" -u "$here/workflows.py" "$@"
