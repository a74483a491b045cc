"""Updates the workers' weights with PyTorch's fused kernel, where Adam would loop over them.

The loop queues about ten operators per weight, which takes longer than a small model's passes. The fused
kernel has the same formula and state, and is one operator per worker.
"""

import contextlib
import functools
import importlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from .._convert.module.state import patched
from .handle import Handle

_LISTS = 6  # the leading arguments of PyTorch's function: weights, gradients, three moments and step counts
_SPECIAL_MODES = ("capturable", "differentiable", "has_complex")
_EXACT_DTYPES = (torch.float32, torch.float64)  # in 16 bits, the loop rounds after each operator


def fusing_adam() -> contextlib.AbstractContextManager[object]:
    module = importlib.import_module("torch.optim.adam")
    return patched(module, "adam", _with_fused_handles(module.adam))


def _with_fused_handles(adam: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(adam)
    def update(*lists: Any, **options: Any) -> None:
        if torch.compiler.is_compiling() or len(lists) != _LISTS or not _leaves_choice(options):
            adam(*lists, **options)
            return
        indices: dict[bool, list[int]] = {True: [], False: []}
        for index in range(len(lists[0])):
            indices[_can_fuse([each[index] for each in lists[:-1] if each], lists[-1][index])].append(index)
        for is_fused, own in indices.items():  # the workers first, so that they compute meanwhile
            if own:
                parts = ([each[index] for index in own] if each else [] for each in lists)
                adam(*parts, **options | ({"fused": True} if is_fused else {}))

    return update


def _leaves_choice(options: dict[str, Any]) -> bool:
    """Whether the script has asked for no particular implementation."""
    has_tensors = any(isinstance(each, Tensor) for each in options.values())
    is_named = options.get("fused") is not None or options.get("foreach") is not None
    return not (has_tensors or is_named or any(map(options.get, _SPECIAL_MODES)))


def _can_fuse(tensors: Sequence[Tensor], step: Tensor) -> bool:
    """``tensors`` are a weight, its gradient and its moments. The kernel checks none of their strides."""
    weight = tensors[0]
    if not (isinstance(weight, Handle) and weight.is_cpu and weight.dtype in _EXACT_DTYPES):
        return False
    return step.dtype == torch.float32 and all(
        each.layout == torch.strided
        and each.dtype == weight.dtype
        and each.shape == weight.shape
        and each.is_contiguous()
        for each in tensors
    )
