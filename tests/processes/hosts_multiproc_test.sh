#!/usr/bin/env bash
# A run on hosts named in a file, which a stand-in for ssh makes of this machine: on every engine it
# ends with the very weights of the same run over threads. Under mpirun, too, a killed process ends it,
# SIGTERM drains it, and nothing stays (for the others tests/comm/launch/launch_multiproc_test.cc shows that).
set -uo pipefail
source "$(dirname "$0")/common.sh"

# Passes on no environment, as ssh; but for what tells our processes from others', and the choice of
# BLAS and product kernels, which decides about last bits.
cat > "$work/ssh" << END
#!/bin/bash
[[ \$1 == -o && \$2 == BatchMode=yes ]] || exit 98
shift 2
while [[ \$1 == -* ]]; do shift; done
echo "\$1" >> "$work/reached"
shift
exec env -i PATH="$PATH" HOME="$HOME" MILLRACE_CACHE="$MILLRACE_CACHE" \
  $(env | grep -E '^(OPENBLAS_|MILLRACE_TEST_FIXED_COSTS=)' | tr '\n' ' ') setsid -w sh -c "\$*"
END
chmod +x "$work/ssh"
export MILLRACE_SSH=$work/ssh

train() {
  "$MILLRACE" train "$config" "$@" > "$work/out" 2>&1
}

train --run-dir "$work/threads" || complain "threads: $(cat "$work/out")"
# The started process sees --hosts too, and must not start another.
echo 127.0.0.1 > "$work/hosts"
train --run-dir "$work/single" --hosts "$work/hosts" || complain "one host: $(cat "$work/out")"
[[ $(wc -l < "$work/reached") == 1 ]] || complain "one host: started $(wc -l < "$work/reached") times"

for engine in $(engines); do
  # Gloo's store must be reached by the first name; Open MPI starts no agent for this machine's own.
  if [[ $engine == gloo ]]; then
    hosts=(127.0.0.1 127.0.0.2)
  else
    hosts=(node1 node2)
  fi
  printf '%s slots=2\n%s\n' "${hosts[@]}" > "$work/hosts"
  rm -f "$work/reached"
  train --run-dir "$work/$engine" --hosts "$work/hosts" --engine "$engine" ||
    complain "$engine: $(cat "$work/out")"
  cmp -s "$(weights "$engine")" "$(weights threads)" || complain "$engine: other weights than over threads"
  [[ $(sort -u "$work/reached" | tr '\n' ' ') == "${hosts[*]} " ]] ||
    complain "$engine: reached $(tr '\n' ' ' < "$work/reached")"
  check_nobody_left "$engine"
  [[ $engine == mpi ]] || continue

  train --run-dir "$work/$engine-killed" --hosts "$work/hosts" --engine "$engine" --set train.epochs=4000 &
  await_steps "$engine-killed"
  victim=$(processes_left | while read -r pid; do
    [[ $(readlink "/proc/$pid/exe") == *millrace-torch ]] && echo "$pid"
  done | tail -1)
  kill -9 "$victim"
  wait $!
  status=$?
  [[ $status == 1 ]] || complain "$engine: a killed process: status $status: $(tail -3 "$work/out")"
  grep -q "mpirun (pid [0-9]*) ended with status 137" "$work/out" ||
    complain "$engine: a killed process: $(tail -3 "$work/out")"
  check_nobody_left "$engine, killed"

  train --run-dir "$work/$engine-ended" --hosts "$work/hosts" --engine "$engine" --set train.epochs=4000 &
  run=$!
  await_steps "$engine-ended"
  # The launcher, not the subshell that waits for it.
  pkill -TERM -P "$run" -x millrace || kill -TERM "$run"
  wait "$run"
  status=$?
  [[ $status == 143 ]] || complain "$engine: SIGTERM: status $status: $(tail -3 "$work/out")"
  grep -q "drained and saved" "$work/out" || complain "$engine: SIGTERM: $(tail -3 "$work/out")"
  check_nobody_left "$engine, ended"
done

[[ $failed == 0 ]] && echo "runs on hosts by $(engines | tr '\n' ' ')"
exit $((failed > 0))
