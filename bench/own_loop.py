#!/usr/bin/env python3
"""Compares a loop around millrace.parallelize with Trainer.step, on the same layout and schedule.

Fresh processes alternate. Prints the loop's speed and peak memory over the trainer's: the median of the
pairs, and their range.
"""

import argparse
import itertools
import statistics
import tempfile
from functools import partial
from pathlib import Path

from speed.millrace_runs import MillraceRun
from speed.results import Run
from speed.tasks import CONVERTED
from speed.timing import WARMUP_STEPS, Length, alternate
from speed.workloads import WORKLOADS, Workload

LAYOUTS = {
    "stages": {"stages": 2, "microbatches": 4},
    "replicas": {"replicas": 2, "microbatches": 1},
    "threads": {"workers": 1, "threads": 2, "microbatches": 1},
}


def measure(workload: Workload, layout: str, seconds: float, folder: Path, in_own_loop: bool) -> Run:
    has_own_loss = workload.library.startswith("transformers")
    parallel = LAYOUTS[layout] | {"schedule": "1f1b" if has_own_loss else "gpipe"}
    settings = ["train.fallback=error", *(f"parallel.{key}={value}" for key, value in parallel.items())]
    with MillraceRun(workload, 0, settings, "", folder, in_own_loop).start(folder / "log", 600) as run:
        return run(Length(seconds, cycle=workload.cycle), max(WARMUP_STEPS, workload.cycle))


def summary(ratios: list[float]) -> str:
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--workloads", nargs="+", choices=CONVERTED, default=["torchvision-resnet18", "distilgpt2"]
    )
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10, help="timed per run")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        for name, layout in itertools.product(args.workloads, args.layouts):
            side = partial(measure, WORKLOADS[name], layout, args.seconds, Path(folder))
            runs = alternate({"loop": partial(side, True), "trainer": partial(side, False)}, args.pairs)
            pairs = list(zip(runs["loop"], runs["trainer"], strict=True))
            speed = summary([ours.samples_per_s / theirs.samples_per_s for ours, theirs in pairs])
            memory = summary([ours.peak_bytes / theirs.peak_bytes for ours, theirs in pairs])
            print(f"{name:21} {layout:9} speed {speed}  memory {memory}", flush=True)


if __name__ == "__main__":
    main()
