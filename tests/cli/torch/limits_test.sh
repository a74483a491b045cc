#!/usr/bin/env bash
# Inputs beyond the limits of docs/limits.md end with status 2 and one line that names the limit.
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

# rejected PATTERN ARGUMENTS...: within 3 GiB of data, so that a missing check cannot exhaust the machine.
rejected() {
  local pattern=$1 status
  shift
  (ulimit -d $((3 << 20)) && exec "$MILLRACE" "$@") > out 2> err
  status=$?
  [[ $status == 2 ]] || complain "$*: status $status, expected 2"
  grep -qE "^millrace: .*($pattern)" err || complain "$*: expected \"$pattern\" in: $(head -c 500 err)"
  rm -rf runs
}

# schedule TEXT COUNT REPEATED END: writes long.sched with REPEATED COUNT times between TEXT and END.
schedule() {
  { echo "schedule \"long\" placement linear $1" && yes "$3" | head -n "$2"; echo "${4:-}"; } > long.sched
}
if has_methods; then
  passes='forwards { repeat M { F(r) } } backwards { repeat M { B(r) } }'
  schedule "$passes warm_up 0" 200000 +0
  rejected 'limit of 10000 operators' schedule --file long.sched --ranks 2
  schedule "order {" 5000000 '1' '}'
  rejected 'limit of 5000000 words' schedule --file long.sched --ranks 2
  schedule "order { repeat 1000000 { if 0" 9000 +0 '{ } } }'
  rejected 'limit of 500000000 terms' schedule --file long.sched --ranks 2
  schedule 'microbatches 1000000 actions { rank 0' 1 "\"$(printf '0F0-999999 %.0s' {1..5000})\"" '}'
  rejected 'expected it once' schedule --file long.sched --ranks 1
fi

huge=$((1 << 62))
rejected 'limit of 9223372036854775807 steps' train run.toml --set train.epochs=$huge
rejected 'depth: expected at most 5000' train run.toml --set model.depth=$huge
rejected 'width: expected at most 16777216' train run.toml --set model.width=$huge
rejected 'parameters; the limit is 1e\+12' train run.toml --set model.width=16777216
rejected 'limit of 9223372036854775807 steps' train run.toml --set train.epochs=$huge --dry-run
rejected 'batch: expected at most 1073741824' train run.toml --set train.batch=$huge
rejected 'test samples; at most 1000000000' train run.toml --set data.test_samples=$huge
rejected 'limit of 4194304' train run.toml --set parallel.schedule=1f1b --set train.batch=$((1 << 30)) \
  --set parallel.microbatches=$((1 << 30))
rejected 'at most 4,096 chunks' schedule --name 1f1b-interleaved --ranks 2 --microbatches 2 --chunks 100000

"$MILLRACE" train run.toml --set train.epochs=$huge --set train.max_steps=3 --run-dir short > out 2> err ||
  complain "many epochs with max_steps: $(cat err)"
[[ $(cat short/checkpoints/latest) == step-00000003 ]] || complain "many epochs with max_steps: expected 3 steps"

finish "inputs beyond the limits are rejected"
