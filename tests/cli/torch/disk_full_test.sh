#!/usr/bin/env bash
# A full disk at several moments: nothing half-written; status 1 and one line, unless only the report
# is missing.
self=$(realpath "${BASH_SOURCE[0]}")
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
mkdir disk
if [[ ${1:-} != inside ]]; then
  if ! unshare -m true 2> /dev/null; then
    echo "skipped: this user may not mount"
    exit 77
  fi
  unshare -m bash "$self" inside
  exit
fi
if ! mount -t tmpfs -o size=200k none disk 2> /dev/null; then
  echo "skipped: this user may not mount"
  exit 77
fi

# STAGES:KB_TAKEN. The layout is fixed, because the planner would choose it from timings. Without traces and
# report, a run needs about 96 kB on one stage and 136 kB on two.
for setting in 1:0 1:96 1:185 2:0 2:52 2:185; do
  stages=${setting%:*} filled=${setting#*:}
  name="stages = $stages, $filled kB taken"
  rm -rf disk/*
  head -c "${filled}k" /dev/zero > disk/filler
  "$MILLRACE" train run.toml --set train.epochs=3 --set "parallel.stages=$stages" --run-dir disk/run > out 2> err
  status=$?
  if ((filled < 185)); then
    [[ $status == 0 ]] || complain "$name: status $status, expected 0: $(cat err)"
    grep '^warning: ' out | tr -d '\n' | grep -q 'the report was not written.*No space left' ||
      complain "$name: $(tail -5 out)"
  else
    [[ $status == 1 ]] || complain "$name: status $status, expected 1"
    [[ $(wc -l < err) == 1 ]] || complain "$name: expected one line, found: $(cat err)"
    grep -q '^millrace: disk/run.*No space left' err || complain "$name: $(cat err)"
  fi
  [[ -z $(find disk -name '*.tmp.*' -o -name '.step-*') ]] || complain "$name: left $(find disk)"
  # Whatever was saved before still loads.
  [[ ! -e disk/run/checkpoints/latest ]] || "$MILLRACE" eval disk/run > out 2> err ||
    complain "$name: the last checkpoint does not load: $(cat err)"
  ((filled < 185)) || [[ ! -e disk/run ]] || complain "$name: half a run folder stayed"
done

# Checkpoints fill the disk: the run stops with an error, and goes on once there is space.
rm -rf disk/*
"$MILLRACE" train run.toml --set train.epochs=1000 --set train.keep_checkpoints=0 --run-dir disk/run > out 2> err
[[ $? == 1 ]] || complain "checkpoints without end: expected status 1"
grep -q '^millrace: disk/run/.*No space left' err || complain "checkpoints without end: $(cat err)"
latest=disk/run/checkpoints/$(cat disk/run/checkpoints/latest)
"$MILLRACE" eval disk/run > out 2> err || complain "the checkpoint before a full disk does not load: $(cat err)"
find disk/run/checkpoints -maxdepth 1 -name 'step-*' ! -path "$latest" -exec rm -r {} +
"$MILLRACE" train run.toml --set train.max_steps=$((10#${latest##*-} + 5)) --set train.epochs=1000 \
  --resume "$latest" --run-dir resumed > out 2> err || complain "resume after a full disk: $(cat err)"
umount disk
finish "a full disk is reported"
