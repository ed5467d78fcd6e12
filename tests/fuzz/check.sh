#!/usr/bin/env bash
# Runs each fuzz target under libFuzzer for SECONDS_MAX seconds (default 300). `check.sh TARGET…` runs only those.
# Needs a C++ compiler. Logs, findings and the growing corpus are kept in target/fuzz/runs/TARGET.
set -euo pipefail
cd "$(dirname "$0")/../.."
mkdir -p "${CARGO_TARGET_DIR:=target}/fuzz"
out=$(cd "$CARGO_TARGET_DIR/fuzz" && pwd)
host=$(rustc --print host-tuple)

# Coverage instrumentation works on stable Rust, and safe code needs no sanitizer. `--target` keeps the flags away from
# build scripts.
coverage=(-Cllvm-args=-sanitizer-coverage-{level=4,inline-8bit-counters,pc-table,trace-compares})
RUSTFLAGS="-Cpasses=sancov-module ${coverage[*]} -Copt-level=1 -Coverflow-checks" CXXFLAGS=-O1 CARGO_PROFILE_DEV_DEBUG=0 \
    cargo build --quiet --locked -p forge-fuzz --features libfuzzer-sys --target "$host" --target-dir "$out"
fuzz=$out/$host/debug/fuzz
options=(-max_total_time="${SECONDS_MAX:-300}" -max_len=8192 -timeout=30 -dict="$PWD/tests/fuzz/extremes.dict")

targets=${*:-$(FUZZ_TARGET='' "$fuzz" 2> /dev/null || true)}
status=0
for target in ${targets:?the fuzzer lists no targets}; do
    mkdir -p "$out/runs/$target/corpus"
    cd "$out/runs/$target"
    if FUZZ_TARGET=$target "$fuzz" "${options[@]}" corpus > log 2>&1; then
        echo "ok $target: $(tail -n 1 log)"
    else
        grep -v '^#' log | tail -n 30
        echo "FAIL $target: see $PWD"
        status=1
    fi
done
exit $status
