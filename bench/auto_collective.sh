#!/usr/bin/env bash
# What collective = "fastest" takes on a slow link beside every collective by name.
#
#   bench/auto_collective.sh RATE [options of `millrace train`]
#   ENGINE=mpi bench/auto_collective.sh 100mbit
#
# Two hosts (bench/two_hosts.sh, which needs root) train data parallel a model of 1 MB whose step is nearly all
# reduction, REPEATS times (default 5) through all collectives in turn. Prints the median steps, fastest first.
set -euo pipefail
cd "$(dirname "$0")/.."
if (($# < 1)); then
  sed -n '2,8s/^# \{0,1\}//p' bench/auto_collective.sh
  exit 2
fi
millrace=${MILLRACE:-build/release/bin/millrace}
repeats=${REPEATS:-5}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mapfile -t names < <(echo fastest && "$millrace" list collectives --json | grep -oP '"name": "\K[^"]*')

for ((round = 1; round <= repeats; ++round)); do
  echo "round $round of $repeats" >&2
  for name in "${names[@]}"; do
    rm -rf "$work/run"
    bench/two_hosts.sh "$1" examples/slow_link.toml --run-dir "$work/run" --set model.depth=3 --set model.width=256 \
      --set parallel.plan=data-parallel --set parallel.stages=1 --set parallel.microbatches=1 --set train.batch=8 \
      --set train.max_steps=16 --set "parallel.collective=$name" "${@:2}" > /dev/null
    grep -m 1 -oP '"step_s": ?\K[^,]*' "$work/run/trace.json" >> "$work/$name"
  done
done
for name in "${names[@]}"; do
  echo "$(sort -g "$work/$name" | sed -n "$(((repeats + 1) / 2))p") $name"
done | sort -g | awk 'NR == 1 { best = $1 } { printf "%-18s %8.2f ms %+7.1f%%\n", $2, 1e3 * $1, 100 * ($1 / best - 1) }'
