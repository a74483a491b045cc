"""Tensors that are read-only mappings of safetensors files. Writing into one ends the process."""

import functools
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from . import _native


class InFile(NamedTuple):
    """Stands for a mapped tensor in a message to another process."""

    path: str
    key: str


def resolve(tensors: Mapping[str, Tensor | InFile]) -> dict[str, Tensor]:
    """Maps the files in this process."""
    stored = functools.cache(_native.map_weights)
    return {name: stored(t.path)[t.key] if isinstance(t, InFile) else t for name, t in tensors.items()}


def read(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """A contiguous copy, which leaves nothing of a mapped tensor resident."""
    copy = torch.empty(tensor.shape, dtype=dtype, device="cpu")
    _native.copy_initial(copy, tensor)
    return copy
