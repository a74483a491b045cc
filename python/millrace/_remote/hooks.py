"""The changes to PyTorch that placed weights need. They last while the script has a fleet."""

import weakref
from collections.abc import Callable, Iterator

import torch
import torch.utils.checkpoint
from torch import Tensor
from torch.nn import Module
from torch.optim.optimizer import register_optimizer_step_pre_hook

from .. import _torch
from .fleet import Fleet
from .handle import Handle
from .moves import become, can_move, move_beside, move_to_devices
from .tensor import fetched

_fleets = weakref.WeakSet[Fleet]()
_module_apply = getattr(Module, _torch.APPLY)
_get_device_states = torch.utils.checkpoint.get_device_states

# The models that `to` and `cuda` must not move to one GPU, each with a function that places it again.
models_on_gpus = weakref.WeakKeyDictionary[Module, Callable[[], None]]()


def install_for(fleet: Fleet) -> None:
    if "data" not in vars(Tensor):
        Tensor.data = property(_torch.get_data, _assign_data)  # type: ignore[assignment]
        setattr(Module, _torch.APPLY, _apply_in_place)
        torch.utils.checkpoint.get_device_states = _states_of_all_gpus
        _removers.append(register_optimizer_step_pre_hook(_before_step).remove)
    _fleets.add(fleet)
    weakref.finalize(fleet, _remove_if_unused)


_removers: list[object] = []


def _remove_if_unused() -> None:
    if not list(_fleets) and "data" in vars(Tensor):
        del Tensor.data
        setattr(Module, _torch.APPLY, _module_apply)
        torch.utils.checkpoint.get_device_states = _get_device_states
        _removers.pop()()  # type: ignore[operator]


def _states_of_all_gpus(*args: object) -> tuple[list[int], list[Tensor]]:
    """A checkpoint would save only the generators of its arguments' GPUs, and repeat no other draws."""
    return _get_device_states(*args, *(torch.empty(0, device=gpu) for fleet in _fleets for gpu in fleet.gpus))


def _assign_data(tensor: Tensor, values: Tensor) -> None:
    """PyTorch's own would give an ordinary tensor the handle's storage, which has no memory."""
    if not isinstance(values, Handle):
        _torch.set_data(tensor, values)
    elif can_move(tensor):
        with torch.inference_mode(False):
            become(tensor, values)
    else:
        _torch.set_data(tensor, fetched(values.detach()))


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


def _before_step(optimizer: torch.optim.Optimizer, args: object, kwargs: object) -> None:
    """Puts gradients and state beside their parameters, as after loading a state dict."""
    pairs = list(_gradients_and_state(optimizer))
    tensors = (each for pair in pairs for each in pair)
    for fleet in {each.held.fleet for each in tensors if isinstance(each, Handle)}:
        with fleet.lock:
            own = (
                pair for pair in pairs if any(isinstance(t, Handle) and t.held.fleet is fleet for t in pair)
            )
            move_beside(fleet, own)
    if models_on_gpus:  # Lightning puts all state on the first GPU
        on_gpus = ((each, leader.device) for each, leader in pairs if not (each.is_cpu or leader.is_cpu))
        move_to_devices([(each, device) for each, device in on_gpus if each.device != device])


def _gradients_and_state(optimizer: torch.optim.Optimizer) -> Iterator[tuple[Tensor, Tensor]]:
    for parameter in (each for group in optimizer.param_groups for each in group["params"]):
        state = optimizer.state.get(parameter)
        for each in (parameter.grad, *(state.values() if isinstance(state, dict) else ())):
            if isinstance(each, Tensor) and (each.dim() or each is parameter.grad):
                yield each, parameter
