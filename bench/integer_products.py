#!/usr/bin/env python3
"""Compares `kernels = "int8"` with float32 products, in LoRA training on the same NF4 weights.

speed: alternating steps of Llama-3.2-1B's shape, with random weights.
loss: the test loss of a pretrained model after training on some software licences.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from frozen_weights import write_random_weights
from hosts.scripts.common import llama_config
from hosts.shapes import LLAMA_1B
from runner.command import Parser, run_main
from runner.pairs import alternate, paired_ratios
from runner.results import describe_machine, save_entry
from runner.tables import spread
from torch import Tensor

import millrace

KERNELS = ("auto", "int8")
LICENCES = Path("/usr/share/common-licenses")
TRAINING_TEXTS = ("GPL-2", "GPL-3", "GFDL-1.3", "LGPL-2.1", "MPL-1.1", "Artistic")
TEST_TEXTS = ("Apache-2.0", "MPL-2.0")
PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"


def lora_model(name: str, kernels: str, seed: int = 0) -> tuple[Any, Callable[[Tensor], float]]:
    """Returns the model, and a function that trains on a batch and returns the seconds."""
    factory: Any = transformers.AutoModelForCausalLM
    torch.manual_seed(seed)
    adapters = peft.LoraConfig(r=8, target_modules="all-linear")
    model = peft.get_peft_model(factory.from_pretrained(name, dtype=torch.float32), adapters).train()
    millrace.parallelize(model, quantize="nf4", train={"kernels": kernels, "fallback": "error"})
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], 2e-4)

    def step(tokens: Tensor) -> float:
        start = time.perf_counter()
        optimizer.zero_grad()
        model(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
        optimizer.step()
        return time.perf_counter() - start

    return model, step


def measure_speed(options: argparse.Namespace) -> dict[str, Any]:
    shape = LLAMA_1B
    with tempfile.TemporaryDirectory() as folder:
        write_random_weights(llama_config(shape), Path(folder))
        tokens = torch.randint(shape.vocabulary, (2, shape.length))
        steps = {kernels: partial(lora_model(folder, kernels)[1], tokens) for kernels in KERNELS}
        alternate(steps, 1)
        seconds = alternate(steps, options.pairs)
    print("speedup:", spread(paired_ratios(seconds["int8"], seconds["auto"])))
    return {"step_s": seconds}


def measure_loss(options: argparse.Namespace) -> dict[str, Any]:
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(PRETRAINED)

    def batches(names: tuple[str, ...]) -> Any:
        text = "\n".join(" ".join((LICENCES / name).read_text().split()) for name in names)
        tokens = tokenizer(text, return_tensors="pt").input_ids[0]
        return tokens[: len(tokens) // 256 * 256].view(-1, 2, 128)

    training, test = batches(TRAINING_TEXTS), batches(TEST_TEXTS)
    generator = torch.Generator().manual_seed(options.seed)
    order = torch.randint(len(training), (options.steps,), generator=generator)

    def test_loss(model: Any) -> float:
        with torch.no_grad():
            losses = [model(input_ids=each, labels=each, use_cache=False).loss for each in test]
        return float(torch.stack(losses).mean())

    model, step = lora_model(PRETRAINED, options.kernels, options.seed)
    before = test_loss(model)
    for index in order:
        step(training[index])
    after = test_loss(model)
    print(f"test loss from {before:.4f} to {after:.4f}")
    return {"steps": options.steps, "test_loss": {"before": before, "after": after}}


def main() -> None:
    parser = Parser(__doc__)
    parser.add_argument("measure", choices=["speed", "loss"])
    parser.add_count("--pairs", 5, "for speed")
    parser.add_count("--steps", 200, "for loss")
    parser.add_argument("--kernels", choices=KERNELS, default="int8", help="for loss")
    parser.add_argument("--seed", type=int, default=0, help="for loss: of the adapters and the order")
    parser.add_json("a file to which the raw results are added")
    options = parser.parse_args()
    found = (measure_speed if options.measure == "speed" else measure_loss)(options)
    name = f"loss, {options.kernels}, seed {options.seed}" if options.measure == "loss" else "speed"
    save_entry(options.json, name, {"machine": describe_machine(), **found})


if __name__ == "__main__":
    run_main(main)
