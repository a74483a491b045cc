"""The two changes to PyTorch that handles need. They last while the script has workers."""

import weakref
from collections.abc import Iterator

import torch
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook

from .. import _torch
from .fleet import Fleet
from .handle import Handle
from .moves import become, can_move, move_beside
from .tensor import fetched

_fleets = weakref.WeakSet[Fleet]()


def install_for(fleet: Fleet) -> None:
    if "data" not in vars(Tensor):
        Tensor.data = property(_torch.get_data, _assign_data)  # type: ignore[assignment]
        _removers.append(register_optimizer_step_pre_hook(_before_step).remove)
    _fleets.add(fleet)
    weakref.finalize(fleet, _remove_if_unused)


_removers: list[object] = []


def _remove_if_unused() -> None:
    if not list(_fleets) and "data" in vars(Tensor):
        del Tensor.data
        _removers.pop()()  # type: ignore[operator]


def _assign_data(tensor: Tensor, values: Tensor) -> None:
    """PyTorch's own would give an ordinary tensor the handle's storage, which has no memory."""
    if not isinstance(values, Handle):
        _torch.set_data(tensor, values)
    elif can_move(tensor):
        with torch.inference_mode(False):
            become(tensor, values)
    else:
        _torch.set_data(tensor, fetched(values.detach()))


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


def _gradients_and_state(optimizer: torch.optim.Optimizer) -> Iterator[tuple[Tensor, Tensor]]:
    for parameter in (each for group in optimizer.param_groups for each in group["params"]):
        state = optimizer.state.get(parameter)
        for each in (parameter.grad, *(state.values() if isinstance(state, dict) else ())):
            if isinstance(each, Tensor) and (each.dim() or each is parameter.grad):
                yield each, parameter
