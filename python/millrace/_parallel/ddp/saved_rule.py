"""Carries an exchange rule's state in the state dicts of the script's optimizers.

The state is an entry of the first parameter group. PyTorch loads such an entry as it is, also before
``parallelize``, and an optimizer without a rule ignores it.
"""

import gc
import weakref
import zlib
from collections.abc import Callable
from typing import Any, TypedDict

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim.optimizer import Optimizer

from ... import _torch


class SavedRule(TypedDict):
    """One process's state. It has only types that ``torch.load`` accepts by default."""

    setup: str  # the rule, its options, the number of processes, and the weights' shapes
    names: list[str]  # of the weights
    run: str  # equal in the processes that trained together
    process: int
    step: int
    memory: dict[str, Tensor]  # the rule's own
    uses: list[list[int]]  # of each gradient that is on its way, which weights it is for
    withheld: dict[int, Tensor]
    before_step: Tensor | None  # the weights at the start of an update that has not ended
    # If replicas differ: this one's weights, and the checksums of those that the model had when saved.
    weights: Tensor | None
    checksums: list[int]


def checksum(weight: Tensor) -> int:
    values = bytearray(weight.numel() * weight.element_size())
    if values:
        torch.frombuffer(values, dtype=weight.dtype).view(weight.shape).copy_(weight.detach())
    return zlib.crc32(values)


def trained_checksums(model: Module) -> dict[str, int]:
    named = model.named_parameters()
    return {
        name: checksum(each)
        for name, each in named
        if each.requires_grad and not torch.nn.parameter.is_lazy(each)
    }


class OptimizerEntries:
    """The entries of one model's rule. ``save`` gives the present state, if there is one."""

    def __init__(self, model: Module, save: Callable[[], SavedRule | None]) -> None:
        self._model, self._save = weakref.ref(model), save
        self._keys: weakref.WeakKeyDictionary[Optimizer, str] = weakref.WeakKeyDictionary()
        self._hooked: weakref.WeakSet[Optimizer] = weakref.WeakSet()

    def search(self) -> None:
        """Finds the optimizers that have made no step yet. It searches all objects, so call it rarely."""
        for each in gc.get_objects():
            if issubclass(type(each), Optimizer) and _torch.OPTIMIZER_SAVE_HOOKS in vars(each):  # no wrapper
                self._add(each)

    def attach(self, optimizer: Optimizer) -> None:
        """Adds the state to this optimizer's state dicts from now on."""
        if optimizer not in self._hooked:
            self._hooked.add(optimizer)
            self._add(optimizer)
            optimizer.register_state_dict_post_hook(self._write)

    def loaded(self) -> SavedRule | None:
        """Returns a state that the script has loaded."""
        entries = (optimizer.param_groups[0].get(key) for optimizer, key in self._keys.items())
        return next(filter(None, entries), None)

    def clear_loaded(self) -> None:
        for optimizer, key in list(self._keys.items()):
            if optimizer.param_groups[0].pop(key, None):
                self.attach(optimizer)

    def detach_at_next_step(self) -> None:
        """A step without the rule makes its state out of date."""
        for optimizer in self._hooked:
            optimizer.register_step_pre_hook(lambda *_: self._keys.clear())

    def _add(self, optimizer: Optimizer) -> None:
        """The key has the position of the model's first weight, as several models may share an optimizer."""
        own = set(map(id, model.parameters())) if (model := self._model()) is not None else set()
        weights = (each for group in optimizer.param_groups for each in group["params"])
        if (first := next((i for i, each in enumerate(weights) if id(each) in own), None)) is not None:
            self._keys[optimizer] = f"millrace_rule_{first}"

    def _write(self, optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
        key = self._keys.get(optimizer)
        if key and key not in optimizer.param_groups[0] and (saved := self._save()):
            state_dict["param_groups"][0][key] = saved
