# What the scripts of this folder share. Sourced by bash with MILLRACE set; works in a folder of its
# own, and fails when a process of a run is left.
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit 1
work=$(mktemp -d)
export MILLRACE_CACHE=$work/cache
config=tests/processes/run.toml
failed=0

complain() {
  echo "FAILED: $1" >&2
  failed=$((failed + 1))
}

# Processes that were started with this script's cache, whoever their parent is by now.
processes_left() {
  grep -lza "^MILLRACE_CACHE=$work/cache" /proc/[0-9]*/environ 2> /dev/null |
    sed 's|/proc/\([0-9]*\)/.*|\1|' | while read -r pid; do
    [[ $(readlink "/proc/$pid/exe") == *millrace* ]] && echo "$pid"
  done
}

check_nobody_left() {
  local i
  for i in {1..30}; do
    [[ -z $(processes_left) ]] && return
    sleep 0.1
  done
  complain "$1: left processes: $(processes_left | tr '\n' ' ')"
  processes_left | xargs -r kill -9
}

clean_up() {
  processes_left | xargs -r kill -9 2> /dev/null
  rm -rf "$work"
}
trap clean_up EXIT

# A file with the digest of the tensors, which this writes into the last checkpoint of $work/NAME.
weights() {
  local folder
  folder=$work/$1/checkpoints/$(ls "$work/$1/checkpoints" | grep step | tail -1)
  python3 tests/support/checkpoint_files.py "$folder" > "$folder/digest" && echo "$folder/digest"
}

# Until a run has done some steps.
await_steps() {
  local i
  for i in {1..600}; do
    [[ $(grep -c '"event": "step"' "$work/$1/metrics.jsonl" 2> /dev/null) -gt 20 ]] && return
    sleep 0.1
  done
  complain "$1 does not train: $(tail -3 "$work/out")"
}

# The backends to test. MPI needs mpirun, which belongs to ./check --full.
engines() {
  echo gloo
  if [[ ${MILLRACE_FULL:-0} == 1 ]]; then
    echo mpi
  fi
}
