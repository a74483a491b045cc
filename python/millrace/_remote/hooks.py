"""The changes to PyTorch that placed weights need. They last while the script has a fleet."""

import contextlib
import weakref
from collections.abc import Callable

import torch
import torch.utils.checkpoint
from torch import Tensor
from torch.nn import Module

from .. import _torch
from .._convert.module.state import patched
from .._indirect import adapt_pytorch
from . import optimizers
from .fleet import Fleet
from .handle import Handle

_fleets = weakref.WeakSet[Fleet]()
_installed = contextlib.ExitStack()
_module_apply = getattr(Module, _torch.APPLY)
_get_device_states = torch.utils.checkpoint.get_device_states

# The models that `to` and `cuda` must not move to one GPU, each with a function that places it again.
models_on_gpus = weakref.WeakKeyDictionary[Module, Callable[[], None]]()


def install_for(fleet: Fleet) -> None:
    adapt_pytorch(fleet)
    if not _fleets:
        _installed.enter_context(patched(Module, _torch.APPLY, _apply_in_place))
        _installed.enter_context(patched(torch.utils.checkpoint, "get_device_states", _states_of_all_gpus))
        _installed.enter_context(optimizers.following_weights(lambda: bool(models_on_gpus)))
    _fleets.add(fleet)
    weakref.finalize(fleet, _remove_if_unused)


def _remove_if_unused() -> None:
    if not list(_fleets):
        _installed.close()


def _states_of_all_gpus(*args: object) -> tuple[list[int], list[Tensor]]:
    """A checkpoint would save only the generators of its arguments' GPUs, and repeat no other draws."""
    return _get_device_states(*args, *(torch.empty(0, device=gpu) for fleet in _fleets for gpu in fleet.gpus))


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
