#!/usr/bin/env bash
# `millrace bench dflop` on a small model: its keys and its errors. No time is checked.
source "$(dirname "${BASH_SOURCE[0]}")/../../../cli/torch/common.sh"
unset MILLRACE_TEST_FIXED_COSTS

"$MILLRACE" bench dflop --repeats 1 --set model.layers=1 --set model.encoder_layers=1 --set data.max_images=2 \
  --set data.max_words=16 --json > out 2> err || complain "bench: $(tail -n 1 err)"
for part in '"median_error"' '"largest_error"' '"peak_ratio"' '"solving_s"'; do
  grep -qF "$part" out || complain "expected $part in $(head -c 300 out)"
done

printf '[model]\nname = "lenet"\n[data]\nname = "synthetic"\n[parallel]\nworkers = 1\n' > equal.toml
"$MILLRACE" bench dflop equal.toml > out 2> err
[[ $? == 2 ]] || complain "samples without sizes: expected exit status 2"
grep -qF "sample sizes" err || complain "expected the reason, found $(tail -n 1 err)"
finish "the DFLOP benchmark ran"
