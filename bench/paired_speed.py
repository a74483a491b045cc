#!/usr/bin/env python3
"""Compares the training speed of two builds in alternating runs: paired_speed.py BASELINE CANDIDATE

Prints the candidate's speed over the baseline's, for five models on two workers.
"""

import itertools
import shutil
from functools import partial
from pathlib import Path

from experiments.harness.context import Context, scratch_context
from runner.command import Parser, run_main
from runner.pairs import alternate, paired_ratios
from runner.tables import times
from speed.workloads import WORKLOADS, two_stage_settings, write_run_config

BUILTIN = [name for name, workload in WORKLOADS.items() if workload.builtin]
STEPS = dict.fromkeys(BUILTIN, 6) | {"lenet": 40, "mlp": 12}
LAYOUTS = {"data parallel": ["parallel.plan=data-parallel"], "1f1b": two_stage_settings(4)}


def step_s(context: Context, config: Path, settings: list[str]) -> float:
    run = context.train(str(config), None, *(f"--set={setting}" for setting in settings))
    seconds = run.step_s
    shutil.rmtree(run.folder)
    return seconds


def main() -> None:
    parser = Parser(__doc__)
    parser.add_argument("baseline", type=parser.find_program)
    parser.add_argument("candidate", type=parser.find_program)
    parser.add_count("--pairs", 3)
    parser.add_argument("--models", nargs="+", choices=BUILTIN, default=BUILTIN)
    args = parser.parse_args()
    with scratch_context(args.baseline) as baseline, scratch_context(args.candidate) as candidate:
        builds = {"baseline": baseline, "candidate": candidate}
        for model, (layout, keys) in itertools.product(args.models, LAYOUTS.items()):
            config = write_run_config(WORKLOADS[model], baseline.scratch)
            settings = ["parallel.workers=2", f"train.max_steps={STEPS[model]}", *keys]
            sides = {name: partial(step_s, context, config, settings) for name, context in builds.items()}
            seconds = alternate(sides, args.pairs)
            ratios = paired_ratios(seconds["candidate"], seconds["baseline"])
            print(f"{model:9} {layout:14} {times(ratios)}", flush=True)


if __name__ == "__main__":
    run_main(main)
