# Helpers for the checks of every host.

# within SECONDS COMMAND…: repeats the command until it succeeds.
within() {
    local end=$((SECONDS + $1))
    until "${@:2}" > /dev/null 2>&1; do
        [ $SECONDS -lt $end ] || { echo "timed out: ${*:2}" >&2; return 1; }
        sleep 3
    done
}
# expect WHAT ACTUAL PATTERN
expect() {
    [[ $2 =~ $3 ]] || { echo "FAIL $1: expected /$3/, but got: $2"; exit 1; }
    echo "ok $1"
}
run() { timeout 240 forge run "$@"; }
