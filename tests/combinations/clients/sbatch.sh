set -eu
unchanged_options=()
retry_options=(--input failing)
case $FILES in
'inputs and outputs')
    sweep_files=(--input model.py rate failing data --output 'out/*' --save .)
    summary_files=(--input model.py --output summary.txt)
    ;;
'working directory')
    sweep_files=(--workdir .)
    summary_files=(--workdir .)
    ;;
'in place')
    sweep_files=()
    summary_files=()
    unchanged_options=(--set assume_unchanged)
    retry_options=()
    ;;
esac

sweep() { forge sbatch --wait --array="1-$1" job.sh -- --verify "$VERIFICATION" "${sweep_files[@]}" "${@:2}"; }
retry() { forge job retry last --failed "${retry_options[@]}"; }
reuse() { sweep "$1" --reuse last ${2:+"${unchanged_options[@]}"}; }
pipeline() {
    first=$(forge sbatch --parsable --array="1-$1" job.sh -- --verify "$VERIFICATION" "${sweep_files[@]}" --detach)
    forge sbatch --wait --dependency="afterok:$first" job.sh -- --verify "$VERIFICATION" "${summary_files[@]}"
    [ "$FILES" = 'in place' ] || forge job result "$first" --save .
}
. "$(dirname "$0")/steps.sh"
