"""The device on which a weight's layer computes, which is not always the one that the weight reports."""

from typing import NamedTuple

import torch
from torch import Tensor


class Target(NamedTuple):
    """``capability`` is that of another host's GPU, about which PyTorch cannot be asked."""

    device: torch.device
    capability: tuple[int, ...] = ()


class PlacedTarget(NamedTuple):
    weight: Tensor  # keeps its id from being reused
    real: Target
    in_script: Target  # what code in Python takes for it


# By the ids of the weights that a placement with GPUs holds. A weak reference would prevent swap_tensors.
placed_targets: dict[int, PlacedTarget] = {}


def target_of(weight: Tensor, in_script: bool = False) -> Target:
    if (placed := placed_targets.get(id(weight))) is None:
        return Target(weight.device)
    return placed.in_script if in_script else placed.real
