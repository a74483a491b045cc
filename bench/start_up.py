#!/usr/bin/env python3
"""Measures how much later a script ends its third step with `parallelize`, in its first run and its second.

usage: bench/start_up.py [--workloads NAME...] [--rounds N] [--json FILE]

Each run is a new process that has imported PyTorch and the model's library. It is timed from the line, which
imports Millrace, to the end of the third step. A first run has no conversion in its cache, but the machine's
choice of product kernels. `lora-N` is a narrow Llama of N layers with adapters.
"""

import argparse
import importlib
import itertools
import json
import multiprocessing
import os
import shutil
import statistics
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from speed.machine import describe_machine
from speed.workloads import SWEEP, WORKLOADS, Workload

STEPS = 3
SIDES = ("pytorch_s", "first_run_s", "second_run_s")
NARROW = {"hidden_size": 128, "num_attention_heads": 4, "intermediate_size": 512, "vocab_size": 1000}
CHOICES = WORKLOADS | {
    f"lora-{layers}": replace(
        WORKLOADS["llama-lora"],
        shape=[64],
        options=NARROW | {"num_hidden_layers": layers},
        lengths={"input_ids": [32, 64]},
    )
    for layers in (4, 32)
}


def first_steps_s(workload: Workload, cache: Path | None) -> float:
    """Trains three steps, with Millrace if it has a ``cache``."""
    from speed.tasks import make_task, trained_parameters

    task = make_task(workload)
    batches, optimizer = task.batches(), task.optimizer(trained_parameters(task), fused=True)
    start = time.perf_counter()
    if cache is not None:
        os.environ["MILLRACE_CACHE"] = str(cache)
        importlib.import_module("millrace").parallelize(task.model, verbose=False)
    for batch in itertools.islice(itertools.cycle(batches), STEPS):
        task(*batch).backward()
        optimizer.step()
        optimizer.zero_grad()
    return round(time.perf_counter() - start, 3)


def in_new_process(workload: Workload, cache: Path | None) -> float:
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply(first_steps_s, (workload, cache))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--workloads", nargs="+", choices=CHOICES, metavar="NAME", help="default: the sweep")
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--json", type=Path, help="where to write the measurements")
    options = parser.parse_args()
    importlib.import_module("torch._dynamo")  # as every optimizer does
    rows: dict[str, dict[str, list[float]]] = {}
    with tempfile.TemporaryDirectory() as folder:
        cache = Path(folder)
        in_new_process(CHOICES["lora-4"], cache)
        for name in options.workloads or [*SWEEP, "lora-4", "lora-32"]:
            importlib.import_module(CHOICES[name].library)
            row = rows[name] = {side: [] for side in SIDES}
            for _ in range(options.rounds):
                for entry in (each for each in cache.iterdir() if not each.name.startswith("products-")):
                    shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
                for side in SIDES:
                    row[side].append(in_new_process(CHOICES[name], None if side == "pytorch_s" else cache))
            print(name, *(f"{side} {statistics.median(row[side]):.2f}" for side in SIDES), flush=True)
    if options.json:
        machine = describe_machine(len(os.sched_getaffinity(0)))
        options.json.write_text(json.dumps({"machine": machine, "workloads": rows}) + "\n")


if __name__ == "__main__":
    main()
