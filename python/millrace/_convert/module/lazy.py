"""Initializes lazy modules with the values that their first call in PyTorch would give them."""

import contextlib
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor
from torch.nn.modules.lazy import LazyModuleMixin
from torch.nn.parameter import is_lazy

from ... import _torch
from . import stand_ins, state


class _AllInitialized(BaseException):
    """Ends the forward pass, even through the model's own ``except Exception``."""


def initialize(
    model: torch.nn.Module,
    forward: Callable[..., object],
    args: Sequence[object],
    kwargs: Mapping[str, object],
) -> None:
    """Runs ``forward`` up to its last lazy module, and undoes its other changes to the model.

    PyTorch's generator advances, because the initial values are drawn from it.
    """
    waiting = {module for module in model.modules() if _is_waiting(module)}
    if not waiting:
        return
    before = state.ModuleSnapshot(model)
    buffers = {id(each): (each, each.clone()) for each in model.buffers() if not is_lazy(each)}
    hooks: dict[torch.nn.Module, torch.utils.hooks.RemovableHandle] = {}

    def accept(module: torch.nn.Module, args: object) -> None:
        if _is_waiting(module):  # its own forward initializes it
            return
        hooks.pop(module).remove()
        before.accept(module)
        buffers.update({id(each): (each, each.clone()) for each in module.buffers(recurse=False)})
        if not hooks:
            raise _AllInitialized

    args, kwargs = _torch.tree_map_only(Tensor, Tensor.clone, (args, kwargs))  # the model may write into them
    hooks.update({module: module.register_forward_pre_hook(accept) for module in waiting})
    generators = state.GeneratorStates(model)
    try:
        with (
            stand_ins.lending_from(model),
            contextlib.suppress(_AllInitialized),
            state.patched(state.this_thread, "is_converting", True),
            state.without_compilation(),
        ):
            forward(*args, **kwargs)
    finally:
        for module, hook in hooks.items():
            hook.remove()
            before.accept(module)
        before.restore()
        generators.rewind()
        for buffer, values in buffers.values():
            buffer.data.copy_(values.detach())


def initialize_for_call(model: torch.nn.Module, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
    """Initializes a module by its ``forward``, unless a user's hook on a submodule would see two calls."""
    for module in list(model.modules())[1:]:
        own_hooks = _torch.LAZY_HOOK in vars(module)
        if _torch.forward_hooks(module) or len(_torch.forward_pre_hooks(module)) > own_hooks:
            return
    initialize(model, model.forward, args, kwargs)


def _is_waiting(module: torch.nn.Module) -> bool:
    """Whether the module awaits its first call. That changes its class even after ``load_state_dict``."""
    has_hook = isinstance(module, LazyModuleMixin) and _torch.LAZY_HOOK in vars(module)
    return has_hook or any(map(is_lazy, (*module.parameters(recurse=False), *module.buffers(recurse=False))))
