#!/usr/bin/env bash
# A run over processes ends with the very weights of the same run over threads, on every engine; it
# drains on SIGTERM, and goes on from there with another number of processes.
set -uo pipefail
source "$(dirname "$0")/common.sh"

train() {
  "$MILLRACE" train "$config" "$@" > "$work/out" 2>&1
}

same_weights() {
  cmp -s "$(weights "$1")" "$(weights threads)" || complain "$1: other weights than over threads"
}

train --run-dir "$work/threads" || complain "threads: $(cat "$work/out")"
for engine in $(engines); do
  for processes in 2 3; do
    name=$engine-$processes
    train --run-dir "$work/$name" --processes "$processes" --engine "$engine" ||
      complain "$name: $(cat "$work/out")"
    grep -q "test accuracy" "$work/out" || complain "$name: no result: $(cat "$work/out")"
    same_weights "$name"
    [[ -s $work/$name/report.html ]] || complain "$name: no report"
    check_nobody_left "$name"
  done
  # Further away from each other, they do the same; each of the 64 steps waits for a message there
  # and one back.
  name=$engine-delayed
  train --run-dir "$work/$name" --processes 2 --engine "$engine" --set parallel.link_delay_s=0.01 ||
    complain "$name: $(cat "$work/out")"
  same_weights "$name"
  took_ms=$(grep -o '"train_s": [0-9.e+-]*' "$work/$name/metrics.jsonl" | awk '{ print int($2 * 1000) }')
  ((took_ms >= 64 * 20)) || complain "$name: 64 steps took $took_ms ms"
  check_nobody_left "$name"
done

# A cluster file that claims too much of a device: the first steps show it, and the rest of the run goes
# by another plan, to the very same weights.
sed 's/^memory_bytes.*/&\nrelative_speed = [1.0, 4.0, 1.0]/' tests/processes/cluster.toml > "$work/cluster.toml"
wider=(--set model.depth=12 --set model.width=512 --set train.max_steps=30)
train --run-dir "$work/kept" "${wider[@]}" || complain "kept: $(cat "$work/out")"
for engine in $(engines); do
  [[ $("$MILLRACE" list planners) == *ftpipehd* ]] || break  # a build without the methods
  name=$engine-replanned
  train --run-dir "$work/$name" --processes 3 --engine "$engine" "${wider[@]}" \
    --set parallel.replan=once --set parallel.plan=ftpipehd --set "parallel.cluster=$work/cluster.toml" ||
    complain "$name: $(cat "$work/out")"
  grep -q "after step 20 the plan becomes" "$work/out" || complain "$name: same plan: $(cat "$work/out")"
  cmp -s "$(weights "$name")" "$(weights kept)" || complain "$name: other weights than by one plan"
  check_nobody_left "$name"
done

# A longer run is asked to stop after some steps; the rest is done by another number of processes.
train --run-dir "$work/drained" --processes 3 --set train.epochs=400 &
run=$!
for _ in {1..300}; do
  sleep 0.1
  [[ $(grep -c '"event": "step"' "$work/drained/metrics.jsonl" 2> /dev/null) -gt 20 ]] && break
done
# The launcher, not the subshell that waits for it.
pkill -TERM -P "$run" -x millrace || kill -TERM "$run"
wait "$run"
status=$?
[[ $status == 143 ]] || complain "drained: status $status, expected 143: $(tail -5 "$work/out")"
grep -q "drained and saved" "$work/out" || complain "drained: $(tail -3 "$work/out")"
check_nobody_left drained
step=$(basename "$(dirname "$(weights drained)")" | sed 's/step-0*//')
train --resume "$work/drained" --processes 2 --set train.epochs=400 \
  --set "train.max_steps=$((step + 7))" || complain "resumed: $(cat "$work/out")"
"$MILLRACE" train "$config" --run-dir "$work/whole" --set train.epochs=400 \
  --set "train.max_steps=$((step + 7))" > "$work/out" 2>&1 || complain "whole: $(cat "$work/out")"
cmp -s "$(weights drained)" "$(weights whole)" || complain "resumed at step $step: other weights"

# Three replicas on one core take turns, as threads and as processes, and the prediction knows it.
core=$(taskset -cp $$ | sed 's/.*: //; s/[-,].*//')
for processes in 1 3; do
  taskset -c "$core" "$MILLRACE" train "$config" --run-dir "$work/one-core-$processes" --verbose \
    --processes "$processes" --set parallel.plan=data-parallel --set parallel.stages=1 \
    --set parallel.replicas=3 --set train.batch=48 --set train.max_steps=2 > "$work/out" 2>&1
  grep -q "3 workers share 1 core: computing is predicted to take 3.00 times" "$work/out" ||
    complain "$processes on one core: $(cat "$work/out")"
done

# What is wrong is said once, with the status of wrong input.
train --processes 4
[[ $? == 2 ]] || complain "more processes than workers: status $?"
RANK=0 WORLD_SIZE=2 "$MILLRACE" train "$config" > "$work/out" 2>&1
[[ $? == 2 ]] || complain "no MASTER_ADDR: status $?"
train --processes 2 --engine smoke
[[ $? == 2 ]] || complain "an engine that is none: status $?"

exit $((failed > 0))
