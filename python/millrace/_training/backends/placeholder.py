"""A converted model without computation, which stands in for one that Python calls."""

import re
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from ..._config import Table
from ..._convert.ir.graph import Json, torch_name
from ..._convert.module.state import named_tensors, uncompiled
from ..._convert.passes.manifest import state_names
from .fallback import concerns_passes


def placeholder_batch() -> list[Tensor]:
    return [torch.zeros(1, dtype=torch.float32, device="cpu")]


def placeholder_settings(model: torch.nn.Module, train: Table, samples: int, optimizer: Table) -> Any:
    """The loop's part of the configuration. ``lr_schedule`` needs the optimizer's learning rate."""
    loop = {key: value for key, value in train.items() if not concerns_passes(key, value)}
    return {
        "name": re.sub(r"\W", "_", type(uncompiled(model)).__name__),
        "parallel": {"workers": 1, "threads": 1, "pin_threads": False},
        "train": {"batch": max(1, samples)} | loop | {"optimizer": "sgd", "lr": optimizer.get("lr", 1.0)},
    }


def placeholder_manifest(
    model: torch.nn.Module, tensors: Mapping[str, Tensor], in_checkpoints: Collection[str] = ()
) -> Json:
    """With ``tensors`` it serves to export them, and accepts no batch."""
    keys, empty = state_names(model, named_tensors(model)), {"nodes": list[Json](), "outputs": []}
    refusal = {"holds": ["lt", "N", 0], "text": "a model that converts whole; this folder holds only weights"}
    return {
        "artifact": "model",
        "version": 1,
        "name": type(uncompiled(model)).__name__,
        "dtype": "float32",
        "purpose": "train",
        "inputs": [{"name": "input", "dtype": "float32", "shape": ["B"]}],
        "example": {"B": 1},
        "guards": [refusal] if tensors else [],
        "tensors": [
            {
                "name": name,
                "kind": "buffer" if name in in_checkpoints else "constant",
                "dtype": torch_name(tensor.dtype),
                "shape": list(tensor.shape),
                "state_names": keys.get(name, []),
            }
            for name, tensor in tensors.items()
        ],
        "whole_batch": "",
        "statistics": empty,
        "layers": [
            {
                "name": "python",
                "parameters": [],
                "buffers": list(in_checkpoints),
                "outputs": [{"dtype": "float32", "shape": [], "gradient": False}],
                "forward": {
                    "nodes": [{"op": "aten::sum", "args": [{"value": "input.0"}], "outputs": ["loss"]}],
                    "outputs": ["loss", *(f"tensor.{name}" for name in in_checkpoints)],
                },
                "input_gradient": empty,
                "weight_gradient": empty,
            }
        ],
    }
