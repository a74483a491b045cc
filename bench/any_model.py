#!/usr/bin/env python3
"""Compares Millrace without a layout with eager PyTorch, on models that are hard to convert.

The models have random weights and inputs. Fresh processes alternate. Prints Millrace's speed over PyTorch's:
the median of the pairs, and their range. Needs requirements/full.txt.
"""

import importlib
import itertools
import statistics
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import torch
from runner.command import Parser, run_main
from runner.pairs import alternate, paired_ratios
from runner.processes import Channel
from runner.tables import spread
from runner.timing import time_training

import millrace

torchvision, transformers = map(importlib.import_module, ["torchvision", "transformers"])  # without types

NUM_BATCHES = 4
DECODER: dict[str, Any] = {
    "hidden_size": 384,
    "intermediate_size": 1024,
    "num_attention_heads": 6,
    "num_key_value_heads": 2,
    "vocab_size": 8000,
}


class Task(NamedTuple):
    model: torch.nn.Module
    draw: Callable[[], Any]
    loss: Callable[[Any, Any], Any] | None = None


def detector() -> Task:
    def draw() -> Any:
        images = [torch.rand(3, 192, width) for width in (224, 256)]
        boxes = 64 * torch.rand(2, 3, 4) + torch.tensor([0, 0, 96, 96])
        return (images, [{"boxes": own, "labels": torch.arange(1, 4)} for own in boxes]), torch.zeros(2)

    detection = torchvision.models.detection
    backbone = detection.backbone_utils.resnet_fpn_backbone(
        backbone_name="resnet18", weights=None, norm_layer=torchvision.ops.FrozenBatchNorm2d
    )
    model = detection.FasterRCNN(backbone, 4, min_size=192, max_size=256, box_batch_size_per_image=64)
    return Task(model, draw, lambda losses, _: sum(losses.values()))


def vision_language() -> Task:
    def draw() -> Any:
        ids = torch.randint(1, 8000, (8, 160)).index_fill(1, torch.arange(64), 0)
        return {
            "input_ids": ids,
            "labels": ids.where(ids > 0, -100),
            "pixel_values": torch.randn(8, 3, 128, 128),
        }

    vision = {"hidden_size": 384, "num_hidden_layers": 4, "intermediate_size": 1536}
    config = transformers.AutoConfig.for_model(
        "llava",
        text_config=DECODER | {"model_type": "llama", "num_hidden_layers": 6},
        vision_config=vision | {"model_type": "clip_vision_model", "image_size": 128, "patch_size": 16},
        image_token_index=0,
    )
    return Task(transformers.AutoModelForImageTextToText.from_config(config), draw)


def experts() -> Task:
    config = transformers.AutoConfig.for_model("mixtral", num_hidden_layers=4, **DECODER)
    model = transformers.AutoModelForCausalLM.from_config(config)
    return Task(model, lambda: dict.fromkeys(["input_ids", "labels"], torch.randint(8000, (8, 160))))


def graph() -> Task:
    def draw() -> Any:
        nodes = int(torch.randint(28000, 32000, ()))
        return (torch.randn(nodes, 128), torch.randint(nodes, (2, 5 * nodes))), torch.randint(40, (nodes,))

    # PyTorch Geometric 2.8 calls this function on import, and PyTorch 2.16 lacks it.
    with mock.patch.object(torch.jit, "script", lambda code: code, create=True):
        geometric = importlib.import_module("torch_geometric.nn")
    return Task(geometric.GCN(128, 256, 3, 40), draw, torch.nn.functional.cross_entropy)


TASKS = {"detector": detector, "vision-language": vision_language, "experts": experts, "graph": graph}


def train(name: str, side: str, channel: Channel) -> None:
    torch.manual_seed(0)
    model, draw, loss = TASKS[name]()
    batches = [draw() for _ in range(NUM_BATCHES)]
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-5, fused=True)

    def own_step(batch: Any) -> None:
        optimizer.zero_grad()
        (loss(model(*batch[0]), batch[1]) if loss else model(**batch).loss).backward()
        optimizer.step()

    step = millrace.Trainer(model, optimizer, loss=loss).step if side == "trainer" else own_step
    if side == "parallelize":
        millrace.parallelize(model)
    for number, batch in enumerate(itertools.cycle(batches)):
        step(batch)
        if number > 1:  # with the warm-up, each batch has been seen
            channel.send("step")


def main() -> None:
    parser = Parser(__doc__)
    sides = ["parallelize", "trainer"]
    parser.add_argument("--models", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--sides", nargs="+", choices=sides, default=sides)
    parser.add_count("--pairs", 3)
    parser.add_argument("--seconds", type=float, default=8, help="timed per run")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        measure = partial(time_training, seconds=args.seconds, log=Path(folder, "log"), timeout_s=600)
        for name in args.models:
            jobs = {side: partial(measure, [partial(train, name, side)]) for side in ["eager", *args.sides]}
            runs = alternate(jobs, args.pairs)
            step_s = {side: [1 / run.samples_per_s for run in own] for side, own in runs.items()}
            speeds = (f"{side} {spread(paired_ratios(step_s[side], step_s['eager']))}" for side in args.sides)
            print(
                f"{name:16} eager {statistics.median(step_s['eager']):.2f} s", *speeds, sep="  ", flush=True
            )


if __name__ == "__main__":
    run_main(main)
