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

IMAGES = "data.name=synthetic data.samples=8192 data.test_samples=8"
TEXT = "data.name=text data.path=text.txt"
WORKLOADS = {
    "lenet": f"{IMAGES} train.batch=128 train.max_steps=40",
    "mlp": f"{IMAGES} model.depth=8 model.width=2048 train.batch=128 train.max_steps=12",
    "resnet18": f"{IMAGES} train.batch=32 train.max_steps=6",
    "gpt": f"{TEXT} data.length=128 model.length=128 model.layers=6 model.width=256 model.heads=4 "
    "train.batch=16 train.max_steps=6",
    "lstm-lm": f"{TEXT} data.length=64 model.layers=3 model.width=512 train.batch=32 train.max_steps=6",
}
LAYOUTS = {
    "data parallel": "parallel.plan=data-parallel",
    "1f1b": "parallel.stages=2 parallel.microbatches=4",
}


def step_seconds(program: Path, folder: Path, settings: str) -> float:
    with tempfile.TemporaryDirectory(dir=folder) as run_dir:
        subprocess.run(
            [program, "train", "run.toml", "--run-dir", run_dir, *(f"--set={s}" for s in settings.split())],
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
    parser.add_argument("--models", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    args = parser.parse_args()
    programs = args.baseline.absolute(), args.candidate.absolute()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "run.toml").write_text("[parallel]\nworkers = 2\n[train]\nlr = 0.001\nmomentum = 0.9\n")
        (folder / "text.txt").write_text(" ".join(str(i * i) for i in range(4000)))
        for model in args.models:
            for layout, keys in LAYOUTS.items():
                settings = f"model.name={model} {WORKLOADS[model]} {keys}"
                pairs = [[step_seconds(p, folder, settings) for p in programs] for _ in range(args.pairs)]
                ratios = [baseline / candidate for baseline, candidate in pairs]
                print(
                    f"{model:9} {layout:14} {statistics.median(ratios):.2f}x "
                    f"({min(ratios):.2f} to {max(ratios):.2f})",
                    flush=True,
                )


if __name__ == "__main__":
    main()
