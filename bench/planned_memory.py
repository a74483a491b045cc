#!/usr/bin/env python3
"""Compares the memory that `parallelize` plans with the peak that each process reaches.

Trains a Llama with random weights under AdamW, in full and with LoRA, on one host and on three local ones.
The plan's figure is the one that `explain` shows. The peak is the high-water mark of resident memory,
from the line to the end of the third step. Needs Transformers and PEFT.
"""

import itertools
import os
import re
import tempfile
from functools import partial
from typing import Any

from runner.command import Parser, run_main
from runner.memory import children, peak_bytes, reset_peak
from runner.processes import call
from runner.results import save_results

SIZES: dict[str, Any] = {
    "vocab_size": 16000,
    "hidden_size": 512,
    "intermediate_size": 1536,
    "num_hidden_layers": 12,
}
SAMPLES, TOKENS, STEPS = 4, 128, 3
UNITS = {"kB": 1e3, "MB": 1e6, "GB": 1e9}


def descendants(process: int) -> list[int]:
    return [each for child in children(process) for each in (child, *descendants(child))]


def measure(folder: str, training: str, hosts: int) -> list[dict[str, Any]]:
    """Trains in this process, and returns a row for it and for each worker process."""
    import peft
    import torch
    import transformers

    import millrace

    model: Any = transformers.AutoModelForCausalLM.from_pretrained(folder).train()
    if training == "LoRA":
        model = peft.get_peft_model(model, peft.LoraConfig(r=8, target_modules="all-linear"))
    reset_peak()
    millrace.parallelize(model, hosts=["localhost"] * hosts if hosts > 1 else None, verbose=False)
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], 1e-4)
    for _ in range(STEPS):
        tokens = torch.randint(SIZES["vocab_size"], (SAMPLES, TOKENS))
        model(input_ids=tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    summary = str(millrace.explain(model))
    planned = re.findall(r"^(?:host .*; |memory +)([\d.]+) (.B) (?:of|at the peak)", summary, re.MULTILINE)
    workers = sorted(descendants(os.getpid())[1:])  # the first is their supervisor
    return [
        {"training": training, "hosts": hosts, "process": index}
        | {"planned_bytes": round(float(number) * UNITS[unit]), "peak_bytes": peak_bytes(process)}
        for index, (process, (number, unit)) in enumerate(zip([os.getpid(), *workers], planned, strict=True))
    ]


def main() -> None:
    parser = Parser(__doc__)
    parser.add_json()
    options = parser.parse_args()
    import transformers

    rows = []
    with tempfile.TemporaryDirectory() as folder:
        config = transformers.LlamaConfig(**SIZES, num_attention_heads=8, use_cache=False)
        transformers.LlamaForCausalLM(config).save_pretrained(folder)
        os.environ["MILLRACE_CACHE"] = f"{folder}/cache"  # so that these are first runs
        for training, hosts in itertools.product(("full", "LoRA"), (1, 3)):
            rows += call(partial(measure, folder, training, hosts), start_method="spawn")
    for row in rows:
        planned, peak = row["planned_bytes"], row["peak_bytes"]
        print(
            f"{row['training']}, process {row['process']} of {row['hosts']}: planned {planned / 1e6:.0f} MB, "
            f"peak {peak / 1e6:.0f} MB, {planned / peak:.2f}x"
        )
    save_results(options.json, rows)


if __name__ == "__main__":
    run_main(main)
