#!/usr/bin/env bash
# What planner `auto` chooses for two workers beside other synchronous layouts: is it the fastest?
#
#   bench/auto_choice.sh [MODEL...]         models of: mlp resnet18 vgg11 (default: all)
#
# Each configuration trains STEPS steps (default 16) REPEATS times (default 3), one after the other through
# all of them, on one profile of the model. Prints each one's median step as predicted and as measured, and the
# least that it would have taken had nothing else used the machine (`millrace replay`), sorted by the last, then
# how far auto's choice is from the fastest by both. Under batch norm, several microbatches would change the
# result, so pipelines get one. MILLRACE names the program (default: build/release/bin/millrace).
set -euo pipefail
cd "$(dirname "$0")/.."
millrace=${MILLRACE:-build/release/bin/millrace}
repeats=${REPEATS:-3}
steps=${STEPS:-16}
models=("$@")
((${#models[@]} > 0)) || models=(mlp resnet18 vgg11)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

config() {  # MODEL: its run but for the choice
  case $1 in
    mlp) printf '[model]\nname = "mlp"\ndepth = 6\nwidth = 1024\n' ;;
    resnet18) printf '[model]\nname = "resnet18"\nwidth = 16\n' ;;
    vgg11) printf '[model]\nname = "vgg11"\nwidth = 16\n' ;;
    *) echo "auto_choice: no such model: $1" >&2; exit 2 ;;
  esac
  printf '[data]\nname = "synthetic"\nsamples = 8192\n[train]\nbatch = 64\nepochs = 100\nmax_steps = %d\n' "$steps"
  printf '[parallel]\nworkers = 2\n'
}

# Sets `choices` to name|settings of [parallel]; what is not named has its default.
list_choices() {  # MODEL
  local counts=(1) schedule microbatches
  [[ $1 != mlp ]] || counts=(2 4 8)
  choices=('auto|plan=auto' 'one worker|plan=one microbatches=1' 'data parallel|plan=data-parallel microbatches=1')
  for schedule in gpipe 1f1b zb-h1 zb-v; do
    for microbatches in "${counts[@]}"; do
      choices+=("2 workers, $schedule, $microbatches|plan=pipedream replicas=1 schedule=$schedule microbatches=$microbatches")
    done
  done
}

number() { grep -o "\"$2\": [^,}]*" "$1" | head -1 | sed 's/.*: //'; }
middle() { sort -g | awk '{ v[NR] = $1 } END { print v[int((NR + 1) / 2)] }'; }

run() {  # MODEL INDEX [options]
  local pairs=$work/$1-$2 settings args=() setting
  settings=${choices[$2]#*|}
  for setting in $settings; do
    args+=(--set "parallel.$setting")
  done
  rm -rf "$work/run"
  if ! "$millrace" train "$work/$1.toml" --run-dir "$work/run" "${args[@]}" "${@:3}" > "$work/out" 2>&1; then
    tail -1 "$work/out" > "$pairs.refused"
    return
  fi
  "$millrace" replay "$work/run" --json > "$work/run/replay.json" 2> "$work/out" ||
    { cat "$work/out" >&2; exit 1; }
  echo "$(number "$work/run/prediction.json" step_s) $(number "$work/run/trace.json" step_s)" \
    "$(number "$work/run/replay.json" undisturbed_step_s)" >> "$pairs"
  if [[ $2 == 0 ]]; then
    for key in planner schedule microbatches recompute; do
      sed -n "s/^  \"$key\": \(.*\),/$key \1/p" "$work/run/plan.json"
    done | paste -sd ' ' > "$work/$1.choice"
  fi
}

for model in "${models[@]}"; do
  config "$model" > "$work/$model.toml"
  list_choices "$model"
  fresh=(--fresh)
  for ((i = 0; i < repeats; ++i)); do
    for index in "${!choices[@]}"; do
      [[ -e $work/$model-$index.refused ]] && continue
      [[ -t 2 ]] && printf '\r%s: round %d of %d, configuration %d of %d ' "$model" $((i + 1)) "$repeats" \
        $((index + 1)) ${#choices[@]} >&2
      run "$model" "$index" "${fresh[@]}"
      fresh=()
    done
  done
  [[ -t 2 ]] && printf '\n' >&2
  printf '%s\n%-28s %12s %12s %12s %12s\n' "$model" configuration predicted measured undisturbed difference
  for index in "${!choices[@]}"; do
    pairs=$work/$model-$index
    if [[ -e $pairs.refused ]]; then
      echo "${choices[$index]%%|*}: $(cat "$pairs.refused")" >> "$work/$model.refused"
      continue
    fi
    echo "$(cut -d' ' -f3 "$pairs" | sort -g | head -1) $(cut -d' ' -f2 "$pairs" | middle)" \
      "$(cut -d' ' -f1 "$pairs" | middle) ${choices[$index]%%|*}"
  done | sort -g > "$work/$model.table"
  while read -r undisturbed measured predicted name; do
    awk -v n="$name" -v p="$predicted" -v m="$measured" -v u="$undisturbed" 'BEGIN {
      printf "%-28s %9.2f ms %9.2f ms %9.2f ms %+11.1f%%\n", n, 1e3 * p, 1e3 * m, 1e3 * u, 100 * (u / p - 1) }'
  done < "$work/$model.table"
  if [[ -e $work/$model.refused ]]; then
    cat "$work/$model.refused"
  fi
  awk -v choice="$(cat "$work/$model.choice")" '
    NR == 1 { best = $1; quickest = $2 }
    $2 < quickest { quickest = $2 }
    $4 == "auto" { own = $1; took = $2 }
    END { printf "auto chose %s: %+.1f%% of the fastest undisturbed, %+.1f%% measured\n\n", choice,
            100 * (own / best - 1), 100 * (took / quickest - 1) }' "$work/$model.table"
done
