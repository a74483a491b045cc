"""Finds and changes the device of modules and batches. The meta device counts as the CPU."""

import itertools
import time
from collections.abc import Iterable, Mapping
from typing import Any, TypeVar, cast

import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence

from .._convert.ir import half
from .._convert.module.batch import mapping_like

Tree = TypeVar("Tree")
_CPU = torch.device("cpu")


def device_among(tensors: Iterable[Tensor]) -> torch.device:
    """The first GPU, or else the CPU."""
    for each in tensors:
        if not (each.is_cpu or each.is_meta):
            return each.device
    return _CPU


def device_of(module: torch.nn.Module) -> torch.device:
    return device_among(itertools.chain(module.parameters(), module.buffers()))


def gpus_of(module: torch.nn.Module) -> list[torch.device]:
    """Those that hold its parameters, in their order. Of a module that is partly on the CPU, the first."""
    devices = list(dict.fromkeys(each.device for each in module.parameters()))
    gpus = [each for each in devices if each != _CPU]
    return gpus if gpus == devices else gpus[:1]


def moved(tree: Tree, device: torch.device | str) -> Tree:
    """Moves the tensors in mappings, lists and tuples. A part that needs no move is returned itself."""
    return cast(Tree, _moved(tree, torch.device(device), widens=False))


def returned(tree: Tree, device: torch.device) -> Tree:
    """Moves a model's results to the device of its inputs, in float32 if they ``leave_autocast``."""
    return cast(Tree, _moved(tree, device, leaves_autocast(device)))


def leaves_autocast(device: torch.device) -> bool:
    """Whether a GPU's autocast is on, but would not widen a loss of results that go to this device."""
    gpu = torch.accelerator.current_accelerator() if device.type == "cpu" else None
    return gpu is not None and torch.is_autocast_enabled(gpu.type) and not torch.is_autocast_enabled("cpu")


def _moved(part: Any, device: torch.device, widens: bool) -> Any:
    if isinstance(part, Tensor):
        if part.is_meta or part.device == device:
            return part
        return part.to(device).to(half.widened(part.dtype)) if widens else part.to(device)
    if isinstance(part, PackedSequence):  # its sizes stay on the host
        return part.to(device)  # type: ignore[arg-type]
    if not isinstance(part, Mapping | list | tuple):
        return part
    before = list(part.values() if isinstance(part, Mapping) else part)
    after = [_moved(item, device, widens) for item in before]
    if all(new is old for new, old in zip(after, before, strict=True)):
        return part
    if isinstance(part, Mapping):
        return mapping_like(part, dict(zip(part, after, strict=True)))
    return type(part)(*after) if hasattr(part, "_fields") else type(part)(after)


def idle_time(device: torch.device) -> float:
    """``time.perf_counter`` once the device has finished its work."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    return time.perf_counter()
