#!/usr/bin/env python3
"""Measures LoRA on frozen weights in bfloat16, int8 and nf4. See docs/frozen-weights.md.

memory: the peak resident memory of a Llama with 3.2 billion random weights, from an empty cache.
loss: the loss of a pretrained model on a text.
"""

import argparse
import json
import os
import tempfile
import time
import warnings
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from hosts.scripts.common import llama_config
from hosts.shapes import LLAMA_3B
from huggingface_hub import snapshot_download
from runner.command import Parser, run_main
from runner.memory import peak_bytes
from runner.processes import call
from runner.results import save_results
from safetensors.torch import save_file

import millrace

FORMATS = {"bfloat16": None, "int8": "int8", "nf4": "nf4"}
LENGTH = 256


def meta_model(config: Any, dtype: str) -> Any:
    factory: Any = transformers.AutoModelForCausalLM
    with torch.device("meta"):
        return factory.from_config(config, dtype=getattr(torch, dtype))


def write_random_weights(config: Any, folder: Path) -> None:
    """One shard per tensor. The matrices are windows of one random vector, which is quicker to draw."""
    parameters = dict(meta_model(config, "bfloat16").named_parameters())
    largest = max(parameter.numel() for parameter in parameters.values())
    torch.manual_seed(0)
    pool = torch.empty(largest + len(parameters), dtype=torch.bfloat16).uniform_(-0.03, 0.03)
    files = {name: f"{index}.safetensors" for index, name in enumerate(parameters)}
    for index, (name, parameter) in enumerate(parameters.items()):
        window = pool[index : index + parameter.numel()].view(parameter.shape)
        save_file({name: window if window.dim() > 1 else torch.ones_like(window)}, folder / files[name])
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    config.dtype = torch.bfloat16
    config.save_pretrained(folder)


def lora_trainer(config: Any, weights: Path, name: str, options: argparse.Namespace) -> millrace.Trainer:
    torch.manual_seed(0)
    adapters = peft.LoraConfig(r=8, target_modules=options.targets)
    model = peft.get_peft_model(meta_model(config, options.dtype), adapters)
    for layer in model.modules():
        if isinstance(layer, peft.tuners.lora.LoraLayer):
            layer.lora_A.to_empty(device="cpu")
            layer.lora_B.to_empty(device="cpu")
            layer.reset_lora_parameters("default", True)  # type: ignore[no-untyped-call]
    warnings.filterwarnings("ignore", "the last steps are lost")
    return millrace.Trainer(
        model,
        torch.optim.AdamW([parameter for parameter in model.parameters() if parameter.requires_grad], 1e-4),
        weights=weights,
        quantize=FORMATS[name],
        parallel=options.parallel,
        verbose=False,
    )


def measure_steps(weights: Path, name: str, options: argparse.Namespace) -> None:
    os.environ["MILLRACE_CACHE"] = str(weights / f"cache-{name}")
    config = llama_config(replace(LLAMA_3B, blocks=options.layers))
    with lora_trainer(config, weights, name, options) as trainer:
        tokens = torch.randint(config.vocab_size, (1, LENGTH))
        batch = {"input_ids": tokens, "labels": tokens}
        for step in range(options.steps + 1):
            start = time.process_time()
            if step == 0:
                trainer.plan(batch)
            done = f"step {step}, loss {trainer.step(batch):.4f}" if step else "planned"
            print(
                f"{name}: {done}, {time.process_time() - start:.0f} CPU s, peak {peak_bytes() / 1e9:.2f} GB",
                flush=True,
            )


def measure_memory(options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as folder:
        write_random_weights(llama_config(replace(LLAMA_3B, blocks=options.layers)), Path(folder))
        for name in options.formats:
            call(partial(measure_steps, Path(folder), name, options), start_method="spawn")


def measure_loss(options: argparse.Namespace) -> None:
    """New adapters add zero, so this is the loss of the pretrained weights."""
    folder = Path(snapshot_download(options.model, allow_patterns=["*.json", "*.safetensors", "*.txt"]))
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(folder)
    tokens = tokenizer(options.text.read_text(), return_tensors="pt").input_ids[:, : options.tokens]
    batches = [{"input_ids": part, "labels": part} for part in tokens.split(LENGTH, 1)]
    losses = []
    for name in options.formats:
        with lora_trainer(transformers.AutoConfig.from_pretrained(folder), folder, name, options) as trainer:
            trainer.plan(batches[0])
            losses.append(trainer.evaluate(batches)["loss"])
        print(f"{name}: loss {losses[-1]:.4f} ({losses[-1] - losses[0]:+.4f}) on {tokens.numel()} tokens")
    save_results(
        options.json, {"model": options.model, "loss": dict(zip(options.formats, losses, strict=True))}
    )


def main() -> None:
    parser = Parser(__doc__)
    parser.add_argument("measure", choices=["memory", "loss"])
    parser.add_argument("--formats", nargs="+", choices=FORMATS, default=list(FORMATS))
    parser.add_argument("--dtype", choices=["float32", "bfloat16"], default="float32", help="of the model")
    parser.add_argument("--targets", nargs="+", default=["q_proj", "v_proj"], help="modules with adapters")
    parser.add_argument("--parallel", type=json.loads, default={}, help="the [parallel] table as JSON")
    parser.add_count("--layers", 28, "for memory")
    parser.add_count("--steps", 2, "for memory", least=0)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="for loss")
    parser.add_argument("--text", type=Path, default="/usr/share/common-licenses/GPL-3", help="for loss")
    parser.add_count("--tokens", 2048, "for loss")
    parser.add_json("for loss: where to write the raw results")
    options = parser.parse_args()
    (measure_memory if options.measure == "memory" else measure_loss)(options)


if __name__ == "__main__":
    run_main(main)
