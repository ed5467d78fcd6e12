# Shared by `run` and `full`. Nothing here changes a Cargo profile, so both share their build with `cargo test`.
export CARGO_TERM_COLOR=never
unset RUSTFLAGS FORGE_FULL # RUSTFLAGS would override the flags in .cargo/config.toml
# Many tests wait for a timeout, so run more of them than there are CPUs.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((2 * $(nproc)))}
# Every agent runs each Python on the PATH when it starts, which takes a second through pyenv's shims.
if [[ $(command -v python3) = *pyenv/shims/* ]]; then
    PATH=${PATH//"$(dirname "$(command -v python3)")"/$(python3 -c 'import os, sys; print(os.path.dirname(sys.executable))')}
fi

# step MINUTES NAME COMMAND…: runs a command with a time limit, and prints how long it took.
step() {
    local limit=$1 name=$2 began=$SECONDS
    shift 2
    echo "== $name"
    timeout --foreground "${limit}m" "$@" || { echo "FAIL $name after $((SECONDS - began)) s (limit $limit min)"; return 1; }
    echo "ok $name: $((SECONDS - began)) s"
}

# System packages are installed only in CI. Whatever is still missing is reported by the suite that needs it.
install_tools() {
    if [ "${CI:-}" = true ]; then
        step 15 'tools' tests/install-tools || true
    fi
}

# newest_ffmpeg_tests: repeats the tests of a video's colours with the ffmpeg that tests/install-tools takes from conda-forge.
newest_ffmpeg_tests() {
    local bin
    bin=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools/ffmpeg-newest/bin")
    [ -x "$bin/ffmpeg" ] || { tests/support/skip 'run tests/install-tools for the newest ffmpeg'; return; }
    step 15 'colours with the newest ffmpeg' env PATH="$bin:$PATH" cargo test --workspace --locked --test it ffmpeg::colours
}
