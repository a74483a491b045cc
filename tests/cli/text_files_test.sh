#!/usr/bin/env bash
# Plan, schedule and graph files give the same output however an editor saved them.
data=$(realpath "$(dirname "${BASH_SOURCE[0]}")/data")
examples=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../examples")
source "$(dirname "${BASH_SOURCE[0]}")/torch/common.sh"

as_saved() {
  case $1 in
    mark) printf '\357\273\277'; cat ;;
    crlf) sed 's/$/\r/' ;;
    cr) tr '\n' '\r' ;;
    utf16) printf '\377\376'; sed 's/$/\r/' | iconv -t UTF-16LE ;;
  esac
}

# same ORIGINAL NAME ARGUMENTS...: the arguments use the file NAME.
same() {
  local original=$1 name=$2 form
  shift 2
  cp "$original" "$name"
  "$MILLRACE" "$@" > expected 2> error || complain "$name: $(cat error)"
  for form in mark crlf cr utf16; do
    as_saved "$form" < "$original" > "$name"
    "$MILLRACE" "$@" 2> error | cmp -s - expected || complain "$name as $form: $(cat error)"
  done
}

times='forward_compute_time=1.0, backward_compute_time=2.0, activation_size=8.0, parameter_size=4.0'
printf 'a -- Linear(1) -- %s\nb -- Linear(1) -- %s\n\ta -- b\n' "$times" "$times" > original.txt
simulate=(simulate plan.json --profile "$data/profile.json" --cluster cluster.toml --json)
cp "$data/plan.json" .
same "$data/cluster.toml" cluster.toml "${simulate[@]}"
same "$data/plan.json" plan.json "${simulate[@]}"
if has_methods; then
  same "$examples/schedules/1f1b.sched" a.sched schedule --name a.sched --ranks 2 --microbatches 4 --json
fi
same original.txt graph.txt profile --from graph.txt -o profile.json --json
finish "text files are read however they were saved"
