#!/usr/bin/env bash
# --hosts over OpenSSH itself: on every engine the very weights of the same run over threads. A killed
# process ends the run and is named with rank, host, stage and step; a killed launcher leaves nothing on the hosts.
set -uo pipefail
source "$(dirname "$0")/nodes.sh" ssh sshd

start_sshd
printf 'node1 slots=2\nnode2\n' > "$work/hosts"

train() {  # NAME OPTIONS...
  on node1 "$MILLRACE" train "$config" --hosts "$work/hosts" --run-dir "$work/$1" "${@:2}" &> "$work/out"
}

for engine in $(engines); do
  train "$engine" --engine "$engine" || complain "$engine: status $?"
  expect_as_threads "$engine"
done

train killed --set train.epochs=4000 &
await_steps killed
kill_one_on node2
wait $!
status=$?
[[ $status == 1 ]] && tail -1 "$work/out" | grep -q "rank 2, host node2, stage 2 of 3) was killed.*after step" ||
  complain "a killed process: status $status: $(tail -5 "$work/out")"
check_nobody_left "a killed process"

train orphans --set train.epochs=4000 &
await_steps orphans
pkill -9 -x millrace
wait $!
check_nobody_left "a killed launcher"

exit $((failed > 0))
