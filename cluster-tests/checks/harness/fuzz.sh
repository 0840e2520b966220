#!/usr/bin/env bash
# Runs fuzz targets with the ordinary compiler, as many at a time as there are cores.
#
#     scripts/check fuzz [--dev] [--seconds N | --minutes N] [--inputs N] [TARGET..]      default: 60 seconds for each target in cluster-tests/fuzz/fuzz_targets
#
# --dev compiles without optimization and without the address sanitizer. The build is shorter, but the targets are slower.
# With --inputs, a target also ends after that many inputs.
#
# Prints the number of inputs of each target. Fails when a target crashes: the input is then in cluster-tests/fuzz/artifacts.
# The variable SEED fixes the random choices.
# libFuzzer needs a C++ compiler. The flags are those of cargo-fuzz, which is not needed.
set -euo pipefail
cd "$(dirname "$0")/../../.."

limit=-max_total_time=60 inputs=-1 profile=release folder=release sanitizer=-Zsanitizer=address
[ "${1:-}" = --dev ] && { profile=dev folder=debug sanitizer=; shift; }
[ "${1:-}" = --seconds ] && { limit=-max_total_time=$2; shift 2; }
[ "${1:-}" = --minutes ] && { limit=-max_total_time=$(awk "BEGIN { print int(60 * $2) }"); shift 2; }
[ "${1:-}" = --inputs ] && { inputs=$2; shift 2; }
[ $# -gt 0 ] || set -- $(cd cluster-tests/fuzz/fuzz_targets && ls | sed 's/\.rs$//')

triple=$(rustc -vV | sed -n 's/^host: //p')
# Sanitizers are unstable; RUSTC_BOOTSTRAP has the stable compiler accept them, so no nightly toolchain is needed.
export RUSTC_BOOTSTRAP=1
flags="--cfg fuzzing $sanitizer -Cdebug-assertions -Ccodegen-units=1 -Cpasses=sancov-module"
for option in level=4 inline-8bit-counters pc-table trace-compares; do
    flags+=" -Cllvm-args=-sanitizer-coverage-$option"
done
# With --target, the flags do not apply to build scripts and macros.
RUSTFLAGS=$flags cargo build --quiet --locked --profile "$profile" --manifest-path cluster-tests/fuzz/Cargo.toml --target "$triple" \
    --target-dir target/fuzz

run() {
    local target=$1 log=target/fuzz/$1.log
    mkdir -p "cluster-tests/fuzz/corpus/$target" "cluster-tests/fuzz/artifacts/$target" "cluster-tests/fuzz/seeds/$target"
    if "target/fuzz/$triple/$folder/$target" "cluster-tests/fuzz/corpus/$target" "cluster-tests/fuzz/seeds/$target" "$limit" -runs="$inputs" -seed="${SEED:-0}" \
        -artifact_prefix="cluster-tests/fuzz/artifacts/$target/" -verbosity=0 -print_final_stats=1 >"$log" 2>&1; then
        echo "$target: $(sed -n 's/^stat::number_of_executed_units: *//p' "$log") inputs"
    else
        echo "$target: FAILED"
        tail -n 50 "$log"
        return 1
    fi
}
export -f run
export limit inputs triple folder
printf '%s\n' "$@" | xargs -P "$(nproc)" -I TARGET bash -c 'run TARGET'
