#!/usr/bin/env bash
# The quickstart's last step: runs an example in plain PyTorch and on two processes, and prints both outputs side
# by side, with the speedup. Arguments go to the example.
set -euo pipefail
cd "$(dirname "$0")/.."
script=examples/python/one_line.py
added='^import millrace|millrace\.parallelize'

echo "These lines of $script are the only difference:"
grep -E "$added" "$script" | sed 's/^/  + /'
echo "Without them: python"
without=$(grep -vE "$added" "$script" | python - "$@")
echo "With them: millrace run --processes 2 $script"
with=$(millrace run --processes 2 "$script" "$@")
results='^(median )?step '
grep -vE "$results" <<< "$with"  # what each process holds
echo
paste <(echo "PyTorch, one process" && echo "$without") <(echo "Millrace, two processes" && grep -E "$results" <<< "$with") |
  expand -t 32

echo
grep -h '^median step ' <<< "$without"$'\n'"$with" | awk -v cores="$(nproc)" '
  { ms[NR] = $3 }
  END {
    printf "With the line, a step is %.2fx as fast.", ms[1] / ms[2]
    if (ms[1] < 1.05 * ms[2]) {
      printf " It cannot win much here: both processes share the cores (%d) that\n", cores
      printf "PyTorch already uses. Another machine adds cores; see docs/hosts.md."
    }
    printf "\n"
  }'
