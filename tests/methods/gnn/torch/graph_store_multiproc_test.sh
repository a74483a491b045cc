#!/usr/bin/env bash
# Two processes with a partitioned store end with the weights and the accuracy of threads that hold
# the whole graph. They stop once within an epoch, while their loaders are prefetching.
set -uo pipefail
source "$(dirname "$0")/../../../processes/common.sh"

train() {
  "$MILLRACE" train tests/methods/gnn/torch/graph.toml --verbose --set parallel.graph=bgl \
    --set train.batch=16 --set train.epochs=2 "$@" > "$work/out" 2>&1 ||
    complain "$*: $(cat "$work/out")"
}
accuracy() { grep -o "test accuracy [0-9.]*" "$work/out" | tail -n 1; }

train --run-dir "$work/threads"
expected=$(accuracy)

store=(--processes 2 --set graph.store=partitioned --profile "$work/threads/profile.json")
train --run-dir "$work/store" "${store[@]}" --set train.max_steps=6 --set graph.cache_policy=degree
train --resume "$work/store" "${store[@]}"
grep -q "graph store: [1-9]" "$work/out" || complain "no remote rows: $(cat "$work/out")"
cmp -s "$(weights store)" "$(weights threads)" || complain "other weights than over threads"
[[ -n $expected && $(accuracy) == "$expected" ]] || complain "$(accuracy), expected $expected"
check_nobody_left store
exit $((failed > 0))
