#!/usr/bin/env bash
# Under Slurm itself, on two hosts: srun's tasks end with the very weights of the same run over threads,
# and so do a batch script that calls no srun and the script of `millrace job`. When a task is killed
# the others say so and end.
set -uo pipefail
source "$(dirname "$0")/nodes.sh" slurmctld slurmd srun munged

start_slurm

train=("$MILLRACE" train "$config" --run-dir)
on node1 srun -N 2 -n 3 "${train[@]}" "$work/open" &> "$work/out" && complain "two hosts ran without a secret"
grep -q 'MILLRACE_SECRET is not set' "$work/out" || complain "without a secret: $(tail -20 "$work/out")"

on node1 env MILLRACE_SECRET='the secret of this test' srun -N 2 -n 3 "${train[@]}" "$work/srun" &> "$work/out" || complain "srun: status $?"
expect_as_threads srun

on node1 sbatch --quiet --wait -n 3 -o "$work/out" --wrap "$(printf '%q ' "${train[@]}" "$work/script")" ||
  complain "a batch script: status $?"
expect_as_threads script

# A job file, with a run directory that a shell or Slurm could misread.
name="it's \$HOME %j; *"
"$MILLRACE" job slurm "$config" --processes 2 --cpus 1 --minutes 30 --program "$MILLRACE" \
  --run-dir "$work/$name" -o "$work/job.sh" &> "$work/out" || complain "job slurm: $(cat "$work/out")"
on node1 sbatch --quiet --wait -o "$work/out" "$work/job.sh" || complain "a job file: status $?"
expect_as_threads "$name"

export MILLRACE_SECRET='the secret of this test'
on node1 srun -N 2 -n 3 "${train[@]}" "$work/killed" --set train.epochs=4000 &> "$work/out" &
await_steps killed
kill_one_on node2
wait $! && complain "a killed task: status 0"
grep -q "millrace.*process 2.*node2" "$work/out" || complain "a killed task: $(tail -8 "$work/out")"
check_nobody_left "a killed task"

exit $((failed > 0))
