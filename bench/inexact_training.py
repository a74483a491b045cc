#!/usr/bin/env python3
"""Fine-tunes distilgpt2 with LoRA through the one line: exactly, with one step of delay, and with 4 bits.

All use the same two stages, in two local processes. Nothing is timed. The results have each seed's test loss.
"""

from typing import Any

import peft
import torch
from runner.command import Parser, run_main
from runner.results import published_file, save_results
from until.tasks import DistilGpt2

import millrace

BATCH, RATE, LORA_RANK = 4, 5e-4, 32
STAGES = {"replicas": [1, 1], "microbatches": 1}
METHODS: dict[str, dict[str, Any]] = {
    "exact": {},
    "delay": {"schedule": "pipedream-2bw"},
    "quantize4": {"boundary_codec": "quantize4"},
}


def fine_tune(task: DistilGpt2, keys: dict[str, Any], seed: int, steps: int) -> float:
    base = task.model()
    torch.manual_seed(seed)
    adapters = peft.LoraConfig(
        r=LORA_RANK, lora_alpha=LORA_RANK, target_modules="all-linear", fan_in_fan_out=True
    )
    model = millrace.parallelize(
        peft.get_peft_model(base, adapters), hosts=["localhost"] * 2, parallel=STAGES | keys
    )
    optimizer = task.optimizer([each for each in model.parameters() if each.requires_grad], RATE)
    for batch in task.batches(seed, BATCH, range(steps)):
        task.loss(model, batch).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
    millrace.release(model)
    return task.evaluate(model)["loss"]


def main() -> None:
    parser = Parser(__doc__)
    parser.add_count("--seeds", 3)
    parser.add_count("--steps", 200)
    parser.add_argument("--tiny", action="store_true", help="use a tiny model, to try the benchmark itself")
    parser.add_json(default=published_file("inexact_training"))
    args = parser.parse_args()
    task, losses = DistilGpt2(args.tiny), {name: list[float]() for name in METHODS}
    results = {
        "steps": args.steps,
        "first_test_loss": task.evaluate(task.model())["loss"],
        "test_loss": losses,
    }
    for seed in range(args.seeds):
        for name, keys in METHODS.items():
            losses[name].append(fine_tune(task, keys, seed, args.steps))
            print(f"{name}, seed {seed}: {losses[name][-1]:.4f}", flush=True)
        save_results(args.json, results)


if __name__ == "__main__":
    run_main(main)
