#!/usr/bin/env bash
# A graph run over two processes ends with the weights of the same run over threads, and its output
# does not grow by a line per epoch.
set -uo pipefail
source "$(dirname "$0")/../../../processes/common.sh"
config=tests/methods/gnn/torch/graph.toml

"$MILLRACE" train "$config" --run-dir "$work/threads" > "$work/out" 2>&1 ||
  complain "threads: $(cat "$work/out")"
grep -q "validation accuracy" "$work/out" || complain "no result: $(cat "$work/out")"
(($(grep -c "epoch " "$work/out") < 20)) || complain "a line per epoch: $(cat "$work/out")"

"$MILLRACE" train "$config" --run-dir "$work/processes" --processes 2 \
  --profile "$work/threads/profile.json" > "$work/out" 2>&1 ||
  complain "processes: $(cat "$work/out")"
cmp -s "$(weights processes)" "$(weights threads)" || complain "other weights than over threads"
[[ -s $work/processes/report.html ]] || complain "no report"
check_nobody_left processes
exit $((failed > 0))
