#!/usr/bin/env bash
# A user's program with its own layer equals the reference, and trains in two processes.
set -uo pipefail
source "$(dirname "$0")/common.sh"
program=$(dirname "$MILLRACE")/../tests/own_layer
run=tests/programs/own_layer.toml

"$program" verify "$run" &> "$work/out" || complain "verify: $(cat "$work/out")"
"$program" train "$run" --run-dir "$work/two" --processes 2 &> "$work/out" || complain "train: $(cat "$work/out")"
grep -q '"process": 1' "$work/two/trace.json" || complain "the second process has no rank"

exit $((failed > 0))
