"""The changes to PyTorch that placed weights need. They last while the script has a cluster."""

import contextlib
import functools
import os
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.utils.checkpoint
from torch import Tensor
from torch.nn import Module

from .. import _torch
from .._convert.module.state import patched
from .._tensors.indirect import adapt_pytorch
from . import optimizers
from .cluster import Cluster
from .handle import Handle
from .storage import fetch

_clusters = weakref.WeakSet[Cluster]()
_installed = contextlib.ExitStack()
_module_apply = getattr(Module, _torch.APPLY)
_get_device_states = torch.utils.checkpoint.get_device_states

# The models that `to` and `cuda` must not move to one GPU, each with a function that places it again.
models_on_gpus = weakref.WeakKeyDictionary[Module, Callable[[], None]]()


def install_for(cluster: Cluster) -> None:
    adapt_pytorch(cluster)
    if not _clusters:
        _installed.enter_context(patched(Module, _torch.APPLY, _apply_in_place))
        _installed.enter_context(patched(torch.utils.checkpoint, "get_device_states", _states_of_all_gpus))
        _installed.enter_context(patched(torch, "save", _fetching_first(torch.save)))
        _installed.enter_context(optimizers.following_weights(lambda: bool(models_on_gpus)))
    _clusters.add(cluster)
    weakref.finalize(cluster, _remove_if_unused)


def _remove_if_unused() -> None:
    if not list(_clusters):
        _installed.close()


def _fetching_first(save: Callable[..., None]) -> Callable[..., None]:
    """``torch.save`` empties its file before it reads a tensor. A lost worker must not cost that file."""

    @functools.wraps(save)
    def fetch_and_save(obj: object, f: object, *args: Any, **kwargs: Any) -> None:
        if isinstance(f, str | os.PathLike):
            for handle in _handles_in(obj, set()):
                if handle.held.is_training_state:
                    with handle.held.cluster.lock:
                        fetch([handle.held])
        save(obj, f, *args, **kwargs)

    return fetch_and_save


def _handles_in(value: object, seen: set[int]) -> Iterator[Handle]:
    if isinstance(value, Handle):
        yield value
    elif isinstance(value, dict | list | tuple | Module | torch.optim.Optimizer) and id(value) not in seen:
        seen.add(id(value))
        items = vars(value) if isinstance(value, Module | torch.optim.Optimizer) else value
        for item in items.values() if isinstance(items, dict) else items:
            yield from _handles_in(item, seen)


def _states_of_all_gpus(*args: object) -> tuple[list[int], list[Tensor]]:
    """A checkpoint would save only the generators of its arguments' GPUs, and repeat no other draws."""
    return _get_device_states(
        *args, *(torch.empty(0, device=gpu) for cluster in _clusters for gpu in cluster.gpus)
    )


def _apply_in_place(module: Module, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> object:
    """Converts a placed model's tensors as asked, but moves them only to the CPU, until its next call."""
    if not models_on_gpus or module not in models_on_gpus:
        return _module_apply(module, fn, recurse)
    wants_gpu = False

    def convert(tensor: Tensor) -> Tensor:
        nonlocal wants_gpu
        result = fn(tensor)
        if result.device == tensor.device or (result.is_cpu and not isinstance(tensor, Handle)):
            return result
        wants_gpu = wants_gpu or not result.is_cpu
        is_equal = (result.dtype, result.stride()) == (tensor.dtype, tensor.stride())
        return tensor if is_equal else result.to(tensor.device)

    _module_apply(module, convert, recurse)
    if wants_gpu:
        models_on_gpus[module]()
    return module
