# Runs `millrace verify` on $config as two processes over $engine. Sourced after common.sh.

# ends NAME STATUS PATTERN ARGUMENTS...
ends() {
  local name=$1 expected=$2 pattern=$3 status
  shift 3
  "$MILLRACE" verify "$config" --processes 2 --backend "$engine" --steps 4 "$@" > "$work/out" 2>&1
  status=$?
  [[ $status == "$expected" && $(grep -c "$pattern" "$work/out") == 1 ]] ||
    complain "$name over $engine: status $status: $(cat "$work/out")"
  check_nobody_left "$name"
}
