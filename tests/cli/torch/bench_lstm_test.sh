#!/usr/bin/env bash
# `millrace bench lstm` on a small network: its rows, its keys and its errors. No time is checked.
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

"$MILLRACE" bench lstm --repeats 1 --set lstm.hidden=8 --set lstm.steps=4 --set lstm.stack_gates=false --json \
  > out 2> err || complain "bench: $(tail -n 1 err)"
for part in '"products_per_step": 8' '"products_per_step": 1.5' '"products_per_step": 5' \
  '"one_thread_speedup"' '"library_speedup"' '"wavefront_speedup"' '"weight_gradient_speedup"'; do
  grep -qF "$part" out || complain "expected $part in $(head -c 300 out)"
done

refuses() {
  "$MILLRACE" bench lstm --set "$1" > out 2> err
  [[ $? == 2 ]] || complain "$1: expected exit status 2"
  grep -qF -- "$2" err || complain "$1: expected '$2', found $(tail -n 1 err)"
}
refuses lstm.hiden=8 'did you mean `lstm.hidden`'
refuses lstm.input_steps=0 "lstm.input_steps: expected an integer from 1"
refuses lstm.pack_weights "lstm.pack_weights: expected true or false"
refuses lstm.hidden=60000 "lower lstm.layers"
finish "the LSTM benchmark ran"
