#!/usr/bin/env bash
# examples/capsnet.toml at a reduced size. Its branches run in two processes and, after resuming, in
# two threads. The run ends with the weights of one worker.
set -uo pipefail
source "$(dirname "$0")/../../../processes/common.sh"

# A cosine schedule would depend on max_steps.
small=(examples/capsnet.toml --set model.width=2 --set model.capsules=2 --set data.name=synthetic
  --set data.samples=64 --set data.test_samples=8 --set data.height=12 --set data.width=12
  --set train.batch=8 --set train.lr_schedule=constant --set parallel.threads=1
  --set model.reconstruction=0.0005)

run() {
  local command=$1
  shift
  "$MILLRACE" "$command" "${small[@]}" "$@" > "$work/out" 2>&1 ||
    complain "$command $*: $(cat "$work/out")"
}

run verify --steps 2
grep -q "finite differences in float64" "$work/out" || complain "no gradient check: $(cat "$work/out")"

run train --run-dir "$work/branches" --processes 2 --set train.max_steps=2
grep -q "test accuracy" "$work/out" || complain "no result: $(cat "$work/out")"
[[ -s $work/branches/report.html ]] || complain "no report"
[[ -s $work/branches/prediction.json ]] || complain "no prediction"
# The first convolution, two branches, and the merge with the decoder.
[[ $(grep -c '"ranks"' "$work/branches/plan.json") == 4 ]] ||
  complain "not four stages: $(cat "$work/branches/plan.json")"
check_nobody_left branches

run train --resume "$work/branches" --set train.max_steps=4
run train --run-dir "$work/serial" --set parallel.workers=1 --set train.max_steps=4
cmp -s "$(weights branches)" "$(weights serial)" || complain "other weights than on one worker"
exit $((failed > 0))
