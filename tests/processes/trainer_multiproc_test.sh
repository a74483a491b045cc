#!/usr/bin/env bash
# Trainer's step, state_dict, predict and evaluate return the same in each of three processes as in one.
set -uo pipefail
source "$(dirname "$0")/common.sh"
program=$(dirname "$MILLRACE")/../tests/trainer_calls

for processes in 1 3; do
  "$program" "$config" $processes &> "$work/out" || complain "$processes processes: $(cat "$work/out")"
  grep -o 'result .*' "$work/out" >> "$work/results"
done
[[ $(wc -l < "$work/results") == 4 && $(sort -u "$work/results" | wc -l) == 1 ]] ||
  complain "expected four equal results: $(cat "$work/results")"

exit $((failed > 0))
