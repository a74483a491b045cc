#!/usr/bin/env python3
"""Trains a Llama on a single long sequence, in one process and divided among several.

Every process has one thread. The model has four blocks of SmolLM2-135M's shape, with random weights.

speed: alternating steps on one and on two processes.
memory: how far each process's peak resident memory in a step exceeds what it has after a short one.
"""

import argparse
import contextlib
import json
import multiprocessing
import os
import re
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers
from speed.machine import describe_machine
from speed.report import spread
from speed.timing import alternate

import millrace

VOCABULARY = 8192
SHORT_LENGTH = 64  # of the first step, which converts and plans


def batch_of(length: int) -> dict[str, torch.Tensor]:
    tokens = torch.randint(VOCABULARY, (1, length), generator=torch.Generator().manual_seed(0))
    return {"input_ids": tokens, "labels": tokens}


@contextlib.contextmanager
def started(processes: int, length: int) -> Iterator[millrace.Trainer]:
    """Yields a trainer that has made one short step."""
    config = transformers.AutoConfig.for_model(
        "llama",
        vocab_size=VOCABULARY,
        hidden_size=576,
        intermediate_size=1536,
        num_hidden_layers=4,
        num_attention_heads=9,
        num_key_value_heads=3,
        max_position_embeddings=length,
    )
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
    pairs = list(zip(steps["one"], steps["two"], strict=True))[1:]  # the first faults its memory in
    print(f"two processes are {spread((a['seconds'] / b['seconds'] for a, b in pairs), '.2f')} times as fast")
    return {"warm_up_steps": 1, "steps": steps}


def status_bytes(process: Path, field: str) -> int:
    return 1024 * int(re.findall(rf"{field}:\s*(\d+) kB", (process / "status").read_text())[0])


def step_bytes(processes: int, length: int) -> list[int]:
    """Returns the growth of this process and of each that it has started."""
    with started(processes, length) as trainer:
        children = " ".join(file.read_text() for file in Path("/proc/self/task").glob("*/children"))
        folders = [Path("/proc", name) for name in ["self", *children.split()]]
        for folder in folders:
            (folder / "clear_refs").write_text("5")  # resets the peak
        before = [status_bytes(folder, "VmRSS") for folder in folders]
        trainer.step(batch_of(length))
        return [status_bytes(folder, "VmHWM") - own for folder, own in zip(folders, before, strict=True)]


def measure_memory(options: argparse.Namespace) -> dict[str, Any]:
    found = {}
    for processes in (1, 4):  # each in a new interpreter, which has no freed memory to reuse
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            found[processes] = pool.submit(step_bytes, processes, options.length).result(3600)
    print(f"the fullest of four processes holds {max(found[4]) / max(found[1]):.3f} of what one does")
    return {"step_bytes": found}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("measure", choices=["speed", "memory"])
    parser.add_argument("--length", type=int, default=8192, help="tokens")
    parser.add_argument("--pairs", type=int, default=5, help="for speed")
    parser.add_argument("--results", type=Path, help="a JSON file to which the raw results are added")
    options = parser.parse_args()
    found = (measure_speed if options.measure == "speed" else measure_memory)(options)
    if options.results:
        known = json.loads(options.results.read_text()) if options.results.exists() else {}
        machine = describe_machine(len(os.sched_getaffinity(0)))
        known[options.measure] = {"machine": machine, "length": options.length, **found}
        options.results.write_text(json.dumps(known, indent=1) + "\n")


if __name__ == "__main__":
    main()
