#!/usr/bin/env bash
# Usage: scripts/fuzz.sh SECONDS [TARGET...]
#
# Runs each libFuzzer target of tests/fuzz (default: all) for SECONDS, under the address and
# undefined-behaviour sanitizers. Needs clang-22 and an up-to-date ordinary build. Corpora, logs and failing
# inputs stay in build/fuzz/runs/TARGET. After a fix, copy the input to tests/fuzz/inputs/TARGET.
#
#   MILLRACE_BUILD   the ordinary build (default: build/release)
#   FUZZ_SEED        libFuzzer's seed (default: random)
#   FUZZ_JOBS        compilers or targets that run at once (default: one per core)
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/packages.sh

if [[ ! ${1:-} =~ ^[1-9][0-9]*$ ]]; then
  echo "usage: scripts/fuzz.sh SECONDS [TARGET...]" >&2
  exit 2
fi
seconds=$1
shift
jobs=${FUZZ_JOBS:-$(num_build_jobs)}
libraries=$(realpath -m "${MILLRACE_BUILD:-build/release}/lib")
if [[ ! -e $libraries/libmillrace.so ]]; then
  echo "There is no libmillrace.so in $libraries: run ./check first, or set MILLRACE_BUILD." >&2
  exit 2
fi

mkdir -p build
if ! { cmake --preset fuzz -DMILLRACE_FUZZ_LIBRARIES="$libraries" &&
  cmake --build build/fuzz --parallel "$jobs"; } &> build/fuzz.log; then
  tail -n 50 build/fuzz.log
  echo "The whole log: build/fuzz.log"
  exit 1
fi

export OMP_NUM_THREADS=1 UBSAN_OPTIONS=print_stacktrace=1
fuzzer=build/fuzz/bin/millrace_fuzz
all=$($fuzzer --prepare=build/fuzz/runs)
for target in "$@"; do
  if ! grep -qxF -e "$target" <<< "$all"; then
    echo "There is no target $target. The targets:" $all >&2
    exit 2
  fi
done

# Instrumented code is some 30 times slower, so an input that reaches a parser's limit on work may take
# a minute.
fuzz() {
  local run=build/fuzz/runs/$1
  mkdir -p "$run/corpus"
  if $fuzzer "--target=$1" -max_total_time="$seconds" -seed="${FUZZ_SEED:-0}" -max_len=8192 -timeout=120 \
    -rss_limit_mb=3072 -entropic_scale_per_exec_time=1 -dict="$run/dictionary" \
    -artifact_prefix="$run/" "$run/corpus" "$run/seeds" &> "$run/log"; then
    echo "   $1: $(grep '^Done ' "$run/log")"
  else
    tail -n 60 "$run/log"
    echo "$1 failed. The whole log: $run/log. To repeat: $fuzzer --target=$1 INPUT"
    return 1
  fi
}
export -f fuzz
export fuzzer seconds
printf '%s\n' ${*:-$all} | xargs -P "$jobs" -n 1 bash -c 'fuzz "$1"' bash
