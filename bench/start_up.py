#!/usr/bin/env python3
"""Measures how much later a script ends its third step with `parallelize`, in its first run and its second.

Each run is a new process that has imported PyTorch and the model's library. It is timed from the line, which
imports Millrace, to the end of the third step. A first run has no conversion in its cache, but the machine's
choice of product kernels. `lora-N` is a narrow Llama of N layers with adapters.
"""

import importlib
import itertools
import os
import shutil
import statistics
import tempfile
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

from runner.command import Parser, run_main
from runner.processes import call
from runner.results import describe_machine, save_results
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


def main() -> None:
    parser = Parser(__doc__)
    parser.add_argument("--workloads", nargs="+", choices=CHOICES, metavar="NAME", help="default: the sweep")
    parser.add_count("--rounds", 3)
    parser.add_json()
    options = parser.parse_args()
    importlib.import_module("torch._dynamo")  # as every optimizer does
    rows: dict[str, dict[str, list[float]]] = {}
    with tempfile.TemporaryDirectory() as folder:
        cache = Path(folder)
        call(partial(first_steps_s, CHOICES["lora-4"], cache))
        for name in options.workloads or [*SWEEP, "lora-4", "lora-32"]:
            importlib.import_module(CHOICES[name].library)
            row = rows[name] = {side: [] for side in SIDES}
            for _ in range(options.rounds):
                for entry in (each for each in cache.iterdir() if not each.name.startswith("products-")):
                    shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
                for side in SIDES:
                    own_cache = None if side == "pytorch_s" else cache
                    row[side].append(call(partial(first_steps_s, CHOICES[name], own_cache)))
            print(name, *(f"{side} {statistics.median(row[side]):.2f}" for side in SIDES), flush=True)
    save_results(options.json, {"machine": describe_machine(), "workloads": rows}, indent=None)


if __name__ == "__main__":
    run_main(main)
