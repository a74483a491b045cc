#!/usr/bin/env python3
"""Trains a Llama on a single long sequence, in one process and divided among several.

Every process has one thread. The model has four blocks of SmolLM2-135M's shape, with random weights.

speed: alternating steps on one and on two processes.
memory: how far each process's peak resident memory in a step exceeds what it has after a short one.
"""

import argparse
import contextlib
import os
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from operator import itemgetter
from typing import Any

import torch
import transformers
from hosts.scripts.common import llama_config
from hosts.shapes import SMOLLM2_135M
from runner.command import Parser, run_main
from runner.memory import children, memory_bytes, peak_bytes, reset_peak
from runner.pairs import alternate, paired_ratios
from runner.processes import call
from runner.results import describe_machine, save_entry
from runner.tables import spread

import millrace

SHAPE = replace(SMOLLM2_135M, blocks=4, vocabulary=8192, is_tied=False)
SHORT_LENGTH = 64  # of the first step, which converts and plans


def batch_of(length: int) -> dict[str, torch.Tensor]:
    tokens = torch.randint(SHAPE.vocabulary, (1, length), generator=torch.Generator().manual_seed(0))
    return {"input_ids": tokens, "labels": tokens}


@contextlib.contextmanager
def started(processes: int, length: int) -> Iterator[millrace.Trainer]:
    """Yields a trainer that has made one short step."""
    config = llama_config(SHAPE)
    config.max_position_embeddings = length
    factory: Any = transformers.AutoModelForCausalLM
    torch.manual_seed(0)
    model = factory.from_config(config).train()
    parallel = {"workers": processes, "stages": 1, "threads": 1, "pin_threads": False, "recompute": "none"}
    with millrace.Trainer(
        model,
        torch.optim.AdamW(model.parameters(), 1e-4),
        parallel=parallel | ({"split": "sequence"} if processes > 1 else {}),
        train={"fallback": "error"},
        processes=processes,
    ) as trainer:
        trainer.step(batch_of(SHORT_LENGTH))
        yield trainer


def timed_step(trainer: millrace.Trainer, length: int) -> dict[str, float]:
    batch, start = batch_of(length), time.perf_counter()
    loss = float(trainer.step(batch))
    return {"seconds": time.perf_counter() - start, "loss": loss}


def measure_speed(options: argparse.Namespace) -> dict[str, Any]:
    with started(1, options.length) as one, started(2, options.length) as two:
        sides = {"one": one, "two": two}
        steps = alternate(
            {name: partial(timed_step, each, options.length) for name, each in sides.items()},
            1 + options.pairs,
        )
    ratios = paired_ratios(steps["two"], steps["one"], itemgetter("seconds"))
    print(f"two processes are {spread(ratios[1:])} times as fast")  # the first step faults its memory in
    return {"warm_up_steps": 1, "steps": steps}


def step_bytes(processes: int, length: int) -> list[int]:
    """Returns the growth of this process and of each that it has started."""
    with started(processes, length) as trainer:
        members = [os.getpid(), *children(os.getpid())]
        for process in members:
            reset_peak(process)
        before = {process: memory_bytes(process, "VmRSS") for process in members}
        trainer.step(batch_of(length))
        return [peak_bytes(process) - own for process, own in before.items()]


def measure_memory(options: argparse.Namespace) -> dict[str, Any]:
    found = {}
    for processes in (1, 4):  # each in a new interpreter, which has no freed memory to reuse
        found[processes] = call(partial(step_bytes, processes, options.length), start_method="spawn")
    print(f"the fullest of four processes holds {max(found[4]) / max(found[1]):.3f} of what one does")
    return {"step_bytes": found}


def main() -> None:
    parser = Parser(__doc__)
    parser.add_argument("measure", choices=["speed", "memory"])
    parser.add_count("--length", 8192, "tokens")
    parser.add_count("--pairs", 5, "for speed")
    parser.add_json("a file to which the raw results are added")
    options = parser.parse_args()
    found = (measure_speed if options.measure == "speed" else measure_memory)(options)
    save_entry(
        options.json, options.measure, {"machine": describe_machine(), "length": options.length, **found}
    )


if __name__ == "__main__":
    run_main(main)
