#!/usr/bin/env python3
"""Compares the training speed of two builds in alternating runs: paired_speed.py BASELINE CANDIDATE

Prints the candidate's speed over the baseline's, for five models on two workers.
"""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
from pathlib import Path

from speed.workloads import WORKLOADS, two_stage_settings, write_run_config

BUILTIN = [name for name, workload in WORKLOADS.items() if workload.builtin]
STEPS = dict.fromkeys(BUILTIN, 6) | {"lenet": 40, "mlp": 12}
LAYOUTS = {"data parallel": ["parallel.plan=data-parallel"], "1f1b": two_stage_settings(4)}


def step_seconds(program: Path, folder: Path, settings: list[str]) -> float:
    with tempfile.TemporaryDirectory(dir=folder) as run_dir:
        subprocess.run(
            [program, "train", "run.toml", "--run-dir", run_dir, *(f"--set={s}" for s in settings)],
            cwd=folder,
            env=os.environ | {"MILLRACE_CACHE": str(folder / f"cache-{hash(program)}")},
            stdout=subprocess.DEVNULL,
            check=True,
            timeout=600,
        )
        return float(json.loads(Path(run_dir, "trace.json").read_text())["step_s"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("baseline", type=Path)
    parser.add_argument("candidate", type=Path)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--models", nargs="+", choices=BUILTIN, default=BUILTIN)
    args = parser.parse_args()
    programs = args.baseline.absolute(), args.candidate.absolute()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for model in args.models:
            write_run_config(WORKLOADS[model], folder)
            for layout, keys in LAYOUTS.items():
                settings = ["parallel.workers=2", f"train.max_steps={STEPS[model]}", *keys]
                pairs = [[step_seconds(p, folder, settings) for p in programs] for _ in range(args.pairs)]
                ratios = [baseline / candidate for baseline, candidate in pairs]
                print(
                    f"{model:9} {layout:14} {statistics.median(ratios):.2f}x "
                    f"({min(ratios):.2f} to {max(ratios):.2f})",
                    flush=True,
                )


if __name__ == "__main__":
    main()
