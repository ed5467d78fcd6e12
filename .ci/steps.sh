# Shared by `run` and `full`, which have to use the same settings to share a build.
export CARGO_INCREMENTAL=0 CARGO_TERM_COLOR=never
unset RUSTFLAGS FORGE_FULL # RUSTFLAGS would override the flags in .cargo/config.toml
# Debug info accounts for a tenth of the build time, and fewer codegen units mean less duplicated code generation.
export CARGO_PROFILE_DEV_DEBUG=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=4
# Many tests wait for a timeout, so run more of them than there are CPUs.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((2 * $(nproc)))}

# step MINUTES NAME COMMAND…: runs a command with a time limit, and prints how long it took.
step() {
    local limit=$1 name=$2 began=$SECONDS
    shift 2
    echo "== $name"
    timeout --foreground "${limit}m" "$@" || { echo "FAIL $name after $((SECONDS - began)) s (limit $limit min)"; return 1; }
    echo "ok $name: $((SECONDS - began)) s"
}
