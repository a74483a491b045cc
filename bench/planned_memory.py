#!/usr/bin/env python3
"""Compares the memory that `parallelize` plans with the peak that each process reaches.

usage: bench/planned_memory.py [--json FILE]

Trains a Llama with random weights under AdamW, in full and with LoRA, on one host and on three local ones.
The plan's figure is the one that `explain` shows. The peak is the high-water mark of resident memory,
from the line to the end of the third step. Needs Transformers and PEFT.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

SIZES: dict[str, Any] = {
    "vocab_size": 16000,
    "hidden_size": 512,
    "intermediate_size": 1536,
    "num_hidden_layers": 12,
}
SAMPLES, TOKENS, STEPS = 4, 128, 3
UNITS = {"kB": 1e3, "MB": 1e6, "GB": 1e9}


def descendants(process: int) -> list[int]:
    tasks = Path(f"/proc/{process}/task").iterdir()
    children = [int(child) for task in tasks for child in (task / "children").read_text().split()]
    return [each for child in children for each in (child, *descendants(child))]


def peak_bytes(process: int) -> int:
    return 1024 * int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{process}/status").read_text())[0])


def measure(folder: str, training: str, hosts: int) -> list[dict[str, Any]]:
    """Trains in this process, and returns a row for it and for each worker process."""
    import peft
    import torch
    import transformers

    import millrace

    model: Any = transformers.AutoModelForCausalLM.from_pretrained(folder).train()
    if training == "LoRA":
        model = peft.get_peft_model(model, peft.LoraConfig(r=8, target_modules="all-linear"))
    Path("/proc/self/clear_refs").write_text("5")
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
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--json", type=Path, help="where to write the measurements")
    parser.add_argument("--measure", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        folder, training, hosts = options.measure
        print(json.dumps(measure(folder, training, int(hosts))))
        return
    import transformers

    rows = []
    with tempfile.TemporaryDirectory() as folder:
        config = transformers.LlamaConfig(**SIZES, num_attention_heads=8, use_cache=False)
        transformers.LlamaForCausalLM(config).save_pretrained(folder)
        for training in ("full", "LoRA"):
            for hosts in (1, 3):
                command = [sys.executable, __file__, "--measure", folder, training, str(hosts)]
                variables = os.environ | {"MILLRACE_CACHE": f"{folder}/cache"}  # so that these are first runs
                output = subprocess.run(
                    command, env=variables, stdout=subprocess.PIPE, text=True, check=True
                ).stdout
                rows += json.loads(output.splitlines()[-1])
    for row in rows:
        planned, peak = row["planned_bytes"], row["peak_bytes"]
        print(
            f"{row['training']}, process {row['process']} of {row['hosts']}: planned {planned / 1e6:.0f} MB, "
            f"peak {peak / 1e6:.0f} MB, {planned / peak:.2f}x"
        )
    if options.json:
        options.json.write_text(json.dumps(rows, indent=1) + "\n")


if __name__ == "__main__":
    main()
