#!/usr/bin/env bash
# `millrace bench bgl` on a small graph: its keys and its errors. No time is checked.
source "$(dirname "${BASH_SOURCE[0]}")/../../../cli/torch/common.sh"

"$MILLRACE" bench bgl --repeats 1 --set data.nodes=1000 --set graph.loader_threads=4 --json \
  > out 2> err || complain "bench: $(tail -n 1 err)"
for part in '"hit_ratio"' '"cross_partition_requests"' '"accuracy"' '"allocation": "brute force"'; do
  grep -qF "$part" out || complain "expected $part in $(head -c 300 out)"
done

"$MILLRACE" bench bgl --set graph.cache_policy=lru > out 2> err
[[ $? == 2 ]] || complain "an unknown policy: expected exit status 2"
grep -qF graph.cache_policy err || complain "expected the key, found $(tail -n 1 err)"
finish "the BGL benchmark ran"
