"""Copies many small tensors, such as batch norm's statistics, with few kernels on a GPU."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import TypeVar

import torch
from torch import Tensor

from ... import _torch

_Key = TypeVar("_Key")


def _is_plain_on_gpu(tensor: Tensor) -> bool:
    return type(tensor) is Tensor and tensor.is_cuda and not tensor.requires_grad


def copy_all(pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
    """Writes the second tensor of each pair into the first."""
    groups: dict[object, list[tuple[Tensor, Tensor]]] = defaultdict(list)
    for target, source in pairs:
        kind = (target.device, target.dtype)
        if _is_plain_on_gpu(target) and _is_plain_on_gpu(source) and kind == (source.device, source.dtype):
            groups[kind].append((target, source))
        else:
            target.copy_(source)
    for group in groups.values():
        _torch.foreach_copy_([target for target, _ in group], [source for _, source in group])


def contiguous_clones(tensors: Mapping[_Key, Tensor]) -> dict[_Key, Tensor]:
    on_gpu = {key: each.new_empty(each.shape) for key, each in tensors.items() if _is_plain_on_gpu(each)}
    copy_all((clone, tensors[key]) for key, clone in on_gpu.items())
    return {
        key: on_gpu[key] if key in on_gpu else each.clone(memory_format=torch.contiguous_format)
        for key, each in tensors.items()
    }
