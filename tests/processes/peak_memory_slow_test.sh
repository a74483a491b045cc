#!/usr/bin/env bash
# No process holds the whole model. For an mlp of 605 MB with gradients and Adam's state, each
# process's peak resident memory is at most that of the same command at width 8 plus 1.3 times its
# prediction, and the prediction is at most 0.4 of the whole. A periodic save may add its predicted
# copy. Arguments: the layouts; default: all.
set -uo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
whole_bytes=$(((16 * 1536 + 16 * 1536 * 1536 + 1536 * 10 + 17 * 1536 + 10) * 4 * 4))

# write_config FILE LAYOUT WIDTH
write_config() {
  local parallel=$'stages = 4\nreplicas = 1'
  [[ $2 == zero-3 ]] && parallel=$'plan = "data-parallel"\nshard = "zero-3"'
  cat > "$1" << TOML
[model]
name = "mlp"
depth = 18
width = $3
[data]
name = "synthetic"
samples = 48
test_samples = 32
height = 4
width = 4
[parallel]
workers = 4
$parallel
[train]
batch = 16
optimizer = "adam"
keep_checkpoints = 1
TOML
}

# peaks FILE PROCESSES ARGUMENTS...
peaks() {
  python3 tests/processes/peak_memory.py "$2" "$MILLRACE" "${@:3}" > "$1" 2> "$work/out" ||
    complain "${*:3}: $(tail -3 "$work/out")"
}

# measure LAYOUT WIDTH
measure() {
  local run=$work/$1-$2
  write_config "$run.toml" "$1" "$2"
  peaks "$run.train" 4 train "$run.toml" --run-dir "$run" --set train.epochs=1
  peaks "$run.resume" 4 train "$run.toml" --resume "$run" --set train.epochs=2
  peaks "$run.periodic" 4 train "$run.toml" --resume "$run" --set train.epochs=4
  peaks "$run.eval" 1 eval "$run"
  peaks "$run.export" 1 export "$run" --max-shard-bytes 50000000
}

(($#)) || set -- stages zero-3
for layout in "$@"; do
  measure "$layout" 8
  measure "$layout" 1536
  { read -ra predicted && read -ra copied; } < <(python3 -c 'import json, sys
ranks = json.load(sys.stdin)["memory"]
copied = [rank.pop("checkpoint_bytes", 0) for rank in ranks]
print(*(sum(rank.values()) for rank in ranks))
print(*copied)' < "$work/$layout-1536/plan.json")
  ((${#predicted[@]} == 4)) || complain "$layout: no prediction for four ranks"
  for phase in train resume periodic eval export; do
    read -ra small < "$work/$layout-8.$phase"
    read -ra large < "$work/$layout-1536.$phase"
    for process in "${!large[@]}"; do
      bytes=${predicted[process]}
      [[ $phase == periodic ]] && bytes=$((bytes + copied[process]))
      figures="$layout, $phase, process $process: $((large[process] / 1000000)) MB; at width 8"
      figures+=" $((small[process] / 1000000)) MB; predicted $((bytes / 1000000)) MB"
      echo "$figures"
      ((10 * (large[process] - small[process]) <= 13 * bytes)) || complain "above the bound: $figures"
      ((10 * predicted[process] <= 4 * whole_bytes)) || complain "above 0.4 of the whole: $figures"
    done
  done
  rm -rf "$work/$layout-1536"
done
check_nobody_left "peak memory"
exit $((failed > 0))
