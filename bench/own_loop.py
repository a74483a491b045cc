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

from speed.processes import Channel
from speed.tasks import CONVERTED, make_task
from speed.timing import Budget, alternate, time_training
from speed.workloads import WORKLOADS, Workload

import millrace

LAYOUTS = {
    "stages": {"stages": 2, "microbatches": 4},
    "replicas": {"replicas": 2, "microbatches": 1},
    "threads": {"workers": 1, "threads": 2, "microbatches": 1},
}


def train(workload: Workload, layout: str, in_own_loop: bool, channel: Channel) -> None:
    task = make_task(workload)
    model, loss = task.model, task.trainer_loss()
    batches = itertools.cycle(
        [task.trainer_batch(task.batch(workload.batch)) for _ in range(workload.num_batches)]
    )
    optimizer = task.optimizer(model.parameters(), fused=True)
    parallel = LAYOUTS[layout] | {"schedule": "gpipe" if loss else "1f1b"}
    if not in_own_loop:
        with millrace.Trainer(model, optimizer, loss=loss, parallel=parallel) as trainer:
            for batch in batches:
                trainer.step(batch)
                channel.send("step")
    if loss is None:
        model.config.use_cache = True  # as a script has it
    millrace.parallelize(model, parallel=parallel, train={"fallback": "error"})
    for batch in batches:
        optimizer.zero_grad()
        output = model(batch[0]) if loss else model(**batch)
        (loss(output, batch[1]) if loss else output.loss).backward()
        optimizer.step()
        channel.send("step")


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
            workload, budget = WORKLOADS[name], Budget(args.seconds, timeout_s=600)
            jobs = {side: partial(train, workload, layout, side == "loop") for side in ("loop", "trainer")}
            measure = partial(time_training, batch=workload.batch, budget=budget, log=Path(folder, "log"))
            runs = alternate({side: partial(measure, [job]) for side, job in jobs.items()}, args.pairs)
            pairs = list(zip(runs["loop"], runs["trainer"], strict=True))
            speed = summary([ours.samples_per_s / theirs.samples_per_s for ours, theirs in pairs])
            memory = summary([ours.peak_bytes / theirs.peak_bytes for ours, theirs in pairs])
            print(f"{name:21} {layout:9} speed {speed}  memory {memory}", flush=True)


if __name__ == "__main__":
    main()
