set -eu
options="--memory 200M --verify $VERIFICATION"
[ "$FILES" != 'in place' ] || options+=' --volume disk:rw'

sweep() {
    python3 -m snakemake "${2:-sweep}" --executor forge --jobs 8 --forge-options="$options" --keep-going \
        --config "tasks=$1" "files=$FILES"
}
# Snakemake itself decides what runs again.
retry() { sweep 8; }
reuse() { sweep "$1"; }
pipeline() { sweep "$1" summarize; }
. "$(dirname "$0")/steps.sh"
