#!/usr/bin/env bash
# The commands beside `train` on a graph run.
set -uo pipefail
source "$(dirname "$0")/../../../processes/common.sh"
config=tests/methods/gnn/torch/graph.toml

# Runs a command, which must end with that status and print that text.
expect() {
  local status=$1 text=$2
  shift 2
  "$MILLRACE" "$@" > "$work/out" 2>&1
  (($? == status)) && grep -q -- "$text" "$work/out" || complain "$*: $(cat "$work/out")"
}

expect 0 "60 steps" train "$config" --run-dir "$work/whole"
expect 0 "25 steps" train "$config" --run-dir "$work/parts" --set train.epochs=25
expect 0 "35 steps" train "$work/parts/config.toml" --resume "$work/parts" --set train.epochs=60
cmp -s "$(weights parts)" "$(weights whole)" || complain "other weights after a resume"

expect 0 "validation accuracy" eval "$work/whole"
printf "3\n5\n" > "$work/nodes.csv"
expect 0 "class .*, ID .5." predict "$work/whole" "$work/nodes.csv"
expect 0 "over 400 samples" profile "$config" -o "$work/profile.json"
expect 0 "written to" profile "$config" --kernels -o "$work/kernels.json"
expect 0 "gnnpipe" compare "$config" --steps 10 --repeats 1
grep -q "not run" "$work/out" && complain "compare: $(cat "$work/out")"
expect 2 "compares the methods" compare "$config" --schedules gpipe
exit $((failed > 0))
