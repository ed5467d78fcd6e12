set -eu
save=()
unchanged_options=()
retry_options=(--input failing)
case $FILES in
'inputs and outputs')
    sweep_files=(--input model.py rate failing data --output 'out/{n}.*')
    save=(--save .)
    summary_files=(--input model.py --output summary.txt)
    ;;
'working directory')
    sweep_files=(--workdir .)
    summary_files=(--workdir .)
    ;;
'in place')
    sweep_files=(--in-place)
    summary_files=(--in-place)
    unchanged_options=(--set assume_unchanged)
    retry_options=()
    ;;
esac

run() { forge run --memory 200M --verify "$VERIFICATION" "$@"; }
submit() { run --each "n=1..$1" "${sweep_files[@]}" "${@:2}" -- python3 model.py '{n}'; }
sweep() { submit "$@" "${save[@]}"; }
retry() { forge job retry last --failed "${retry_options[@]}"; }
reuse() { sweep "$1" --reuse last ${2:+"${unchanged_options[@]}"}; }
pipeline() {
    first=$(submit "$1" --detach -o id)
    run --after "$first=." "${summary_files[@]}" -- python3 model.py summarize
    [ "$FILES" = 'in place' ] || forge job result "$first" --save .
}
. "$(dirname "$0")/steps.sh"
