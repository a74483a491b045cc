#!/usr/bin/env bash
# `millrace doctor --self-test` on the CPU: its checks of two processes run over Gloo.
set -uo pipefail
source "$(dirname "$0")/common.sh"

export TMPDIR=$work/tmp
mkdir "$TMPDIR"
"$MILLRACE" doctor --self-test --device cpu --json -o "$work/report.json" > "$work/out" 2> "$work/err" ||
  complain "the self-test failed: $(cat "$work/err")"
for check in checkpoint processes-pipeline processes-data-parallel processes-zero-3 processes-timeout; do
  grep -qE "^passed +$check " "$work/err" || complain "$check did not pass"
done
grep -qE "^skipped +streams +needs a GPU" "$work/err" || complain "streams was not skipped"
grep -qE "^pytorch +2\." "$work/err" || complain "the report does not name PyTorch's version"
tr -d ' \n' < "$work/out" | grep -q '"passed":true' || complain "JSON: $(head -c 300 "$work/out")"
[[ $(tr -d ' \n' < "$work/out") == "$(tr -d ' \n' < "$work/report.json")" ]] || complain "the report's file differs"
rmdir "$TMPDIR" || complain "left in the temporary folder: $(ls "$TMPDIR")"
check_nobody_left "the self-test"

# STATUS TEXT ARGUMENT...
ends_with() {
  local status=0
  "$MILLRACE" doctor "${@:3}" > "$work/out" 2>&1 || status=$?
  [[ $status == "$1" ]] && grep -qE -- "$2" "$work/out" ||
    complain "doctor ${*:3}: status $status: $(cat "$work/out")"
}

# Without its temporary folder the checkpoint check fails.
TMPDIR=$work/missing ends_with 1 "^failed +checkpoint " --self-test --device cpu --check checkpoint
ends_with 0 "report was not saved" --self-test --device cpu --check float32 -o "$work/report.json/below"
CUDA_VISIBLE_DEVICES= ends_with 2 ' --device: .*(no GPU is visible|built without CUDA).*use `cpu`' --self-test
ends_with 2 "did you mean .dropout" --self-test --device cpu --check dropuot
[[ $failed == 0 ]] && echo "the self-test passes on the CPU and reports failures"
exit $((failed > 0))
