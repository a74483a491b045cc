#!/usr/bin/env bash
# Under PyTorch's torchrun itself, on one host and on two: the very weights of the same run over threads.
# Processes that it starts anew after a kill find each other in the store that their forerunners used.
set -uo pipefail
source "$(dirname "$0")/nodes.sh" torchrun

torchrun=(torchrun --monitor_interval 1 --no_python)
train=("$MILLRACE" train "$config" --run-dir)

on node1 "${torchrun[@]}" --standalone --nproc_per_node 3 "${train[@]}" "$work/one" &> "$work/out" ||
  complain "one host: status $?"
expect_as_threads one

on node1 "${torchrun[@]}" --nproc_per_node 2 --rdzv-backend static "${train[@]}" "$work/static" &> "$work/out" ||
  complain "static rendezvous: status $?"
expect_as_threads static

on node1 "${torchrun[@]}" --nproc_per_node 2 --rdzv-backend c10d --rdzv-endpoint localhost:29400 \
  "${train[@]}" "$work/c10d" &> "$work/out" || complain "c10d rendezvous: status $?"
expect_as_threads c10d

two=("${torchrun[@]}" --nnodes 2 --master_addr node1)
on node2 "${two[@]}" --node_rank 1 "${train[@]}" "$work/open" &> "$work/out2" &
on node1 "${two[@]}" --node_rank 0 "${train[@]}" "$work/open" &> "$work/out" && complain "two hosts ran without a secret"
wait $! || true
grep -q 'MILLRACE_SECRET is not set' "$work/out" "$work/out2" || complain "without a secret: $(tail -20 "$work/out")"

export MILLRACE_SECRET='the secret of this test'
on node2 "${two[@]}" --node_rank 1 "${train[@]}" "$work/two" &> "$work/out2" &
on node1 "${two[@]}" --node_rank 0 "${train[@]}" "$work/two" &> "$work/out" || complain "two hosts: status $?"
wait $! || complain "the second host: $(tail -20 "$work/out2")"
expect_as_threads two

on node1 "${torchrun[@]}" --nproc_per_node 2 --max_restarts 1 bash -c \
  'n=$TORCHELASTIC_RESTART_COUNT; exec "$@" "$0/try$n" --set train.epochs=$((n == 0 ? 4000 : 2))' \
  "$work" "${train[@]}" &> "$work/out" &
await_steps try0
kill_one_on node1
wait $! || complain "started anew: status $?"
expect_as_threads try1

# One command line serves the first start and the restart.
on node1 "${torchrun[@]}" --nproc_per_node 2 --max_restarts 1 "${train[@]}" "$work/auto" --resume auto \
  --set train.checkpoint_every_steps=8 --set parallel.link_delay_s=0.03 &> "$work/out" &
await_steps auto
kill_one_on node1
wait $! || complain "--resume auto: status $?"
grep -q "resumed from" "$work/out" || complain "--resume auto began anew: $(tail -20 "$work/out")"
expect_as_threads auto

exit $((failed > 0))
