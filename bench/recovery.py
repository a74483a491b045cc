#!/usr/bin/env python3
"""Measures what a killed process costs a Python run: the time until the step after the kill has ended.

That includes noticing the loss, recovering, and repeating the five steps since the last saved state.
"""

import os
import signal
import statistics
import tempfile
import time
from pathlib import Path

import torch
from runner.command import Parser, run_main
from torch import nn
from torch.utils.data import TensorDataset

import millrace

BATCH, INTERVAL, KILL_AFTER, STEPS = 64, 10, 15, 20
METHODS = {
    "restart": {"max_restarts": 1},
    "min_workers": {"max_restarts": 1, "min_workers": 1},
    "replication": {"chain_replication_steps": INTERVAL},
}


def measure(parallel: dict[str, int], processes: int, width: int) -> float:
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(8)))
    ended: dict[int, float] = {}

    def after_step(event: millrace.Event) -> None:
        if event.step == KILL_AFTER and event.step not in ended:
            children = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
            os.kill(int(children[-1]), signal.SIGKILL)
        ended.setdefault(event.step, time.monotonic())

    with (
        tempfile.TemporaryDirectory() as folder,
        millrace.Trainer(
            model,
            torch.optim.AdamW(model.parameters()),
            loss=nn.functional.mse_loss,
            parallel={"plan": "data-parallel", **parallel},
            train={"checkpoint_every_steps": INTERVAL},
            processes=processes,
            run_dir=folder,
            callbacks=[after_step],
            verbose=False,
        ) as trainer,
    ):
        trainer.fit(TensorDataset(*torch.randn(2, BATCH * STEPS, width)), batch_size=BATCH)
    return ended[KILL_AFTER + 1] - ended[KILL_AFTER]


def main() -> None:
    parser = Parser(__doc__)
    parser.add_count("--processes", 2, least=2)
    parser.add_count("--width", 1024, "of the model's eight linear layers")
    parser.add_count("--repeats", 3)
    options = parser.parse_args()
    print(f"{'method':12} {'median s':>9} {'worst s':>9}")
    for name, parallel in METHODS.items():
        seconds = [measure(parallel, options.processes, options.width) for _ in range(options.repeats)]
        print(f"{name:12} {statistics.median(seconds):9.1f} {max(seconds):9.1f}")


if __name__ == "__main__":
    run_main(main)
