#!/usr/bin/env python3
"""Measures how long a checkpoint of 1 GB holds up training, for each given build of `millrace`.

    bench/checkpoint_stall.py OLD/bin/millrace NEW/bin/millrace

The stall is how much longer than usual the step after a save takes. The cost also counts how the writing
slows the later steps. Both are medians over the saves. The usual time is taken before the first save.
"""

import argparse
import itertools
import statistics
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from runner.command import Parser, run_main
from runner.processes import Processes

CONFIG = """
[model]
name = "mlp"
depth = 22
width = {width}
[data]
name = "synthetic"
samples = {samples}
test_samples = 16
height = 4
width = 4
[parallel]
workers = {processes}
plan = "data-parallel"
[train]
batch = 16
optimizer = "adam"
lr = 1e-5
checkpoint_every_steps = {interval}
keep_checkpoints = 1
"""


class Result(NamedTuple):
    checkpoint_bytes: int
    step_s: float
    stall_s: float
    first_stall_s: float  # includes the allocation of the copy
    cost_s: float


def step_ends_s(program: Path, folder: Path, processes: int) -> list[float]:
    command = [str(program.resolve()), "train", f"{folder}/run.toml", "--json", f"--run-dir={folder}/run"]
    command += [f"--processes={processes}"] if processes > 1 else []
    with Processes([lambda channel: channel.execute(command)], folder / "log", timeout_s=3600) as run:
        events = itertools.takewhile(lambda event: event["event"] != "done", run.events())
        ends_s = [time.monotonic() for event in events if event["event"] == "step"]
        run.wait()
    return ends_s


def measure(program: Path, options: argparse.Namespace) -> Result:
    interval, steps = options.interval, options.interval * (options.saves + 1)
    with tempfile.TemporaryDirectory(dir=options.folder) as folder:
        Path(folder, "run.toml").write_text(CONFIG.format(samples=16 * steps, **vars(options)))
        ends_s = step_ends_s(program, Path(folder), options.processes)
        size = sum(file.stat().st_size for file in Path(folder).glob("run/checkpoints/step-*/*"))
    step_s = statistics.median(after - before for before, after in itertools.pairwise(ends_s[:interval]))

    def delay_s(count: int) -> float:
        saved = range(interval - 1, steps - 1, interval)
        return statistics.median(ends_s[at + count] - ends_s[at] - count * step_s for at in saved)

    return Result(
        size, step_s, delay_s(1), ends_s[interval] - ends_s[interval - 1] - step_s, delay_s(interval)
    )


def main() -> None:
    parser = Parser(__doc__)
    parser.add_argument("programs", nargs="+", type=Path)
    parser.add_count("--processes", 1)
    parser.add_count("--width", 2048, "of the model; the default gives 1 GB")
    parser.add_count("--saves", 5)
    parser.add_count("--interval", 40, "steps between saves, enough to finish one", least=2)
    parser.add_argument("--folder", default=".", help="on the disk to measure")
    options = parser.parse_args()
    results = [measure(program, options) for program in options.programs]
    for program, result in zip(options.programs, results, strict=True):
        print(
            f"{program}: {result.checkpoint_bytes / 1e9:.2f} GB, step {result.step_s:.3f} s, "
            f"stall {result.stall_s:.3f} s ({result.stall_s / results[0].stall_s:.2f}x), "
            f"first stall {result.first_stall_s:.3f} s, cost {result.cost_s:.3f} s"
        )


if __name__ == "__main__":
    run_main(main)
