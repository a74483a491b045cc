"""Observes the memory that a script needs beside a plan's tensors: for its optimizer, and for itself.

The simulator counts weights, gradients, activations, the optimizer's state and temporaries, and each
process's own memory. An optimizer counts as AdamW until its first step. Plans make room for all of this, but
temporaries and the process cause no error, and on one host neither does an assumed optimizer.
"""

import math
import weakref
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from .. import _native
from .._tensors.mapped import in_files

# The code and the buffers of the kernels, and the loaded program. Worker processes have grown by 33 to 67 MB.
_KERNEL_BYTES = 60_000_000


class ProcessMemory(NamedTuple):
    """See millrace/base/process_memory.h."""

    anonymous_bytes: int = 0
    library_bytes: int = 0

    def with_kernels(self) -> "ProcessMemory":
        """Adds what the kernels of a step will load, to a measurement from before the first step."""
        return self._replace(library_bytes=self.library_bytes + _KERNEL_BYTES)


def process_memory(weights: Iterable[Tensor]) -> ProcessMemory:
    """Measures this process without these weights, which a plan counts."""
    anonymous, libraries = _native.process_memory()
    plain = {id(each): each for each in weights if type(each) in (Tensor, torch.nn.Parameter) and each.is_cpu}
    pairs = zip(plain.values(), in_files(list(plain.values())), strict=True)
    held = sum(each.nbytes for each, is_in_file in pairs if not is_in_file)
    return ProcessMemory(max(0, anonymous - held), libraries).with_kernels()


@dataclass(frozen=True)
class OptimizerNeeds:
    """An optimizer's use of memory. The defaults are those of AdamW.

    ``buffers`` are its tensors per weight. If a step has several ``calls``, a call's gradients exist beside
    their sums. ``foreach`` and ``fused`` are PyTorch's arguments. Without those, Adam is fused on workers.
    """

    buffers: int = 2
    foreach: bool | None = None
    fused: bool = False
    calls: int = 1
    is_fused_on_workers: bool = True

    @property
    def update_factor(self) -> float:
        """The time of its step over that of plain SGD, from its passes over memory."""
        return 1 + self.buffers * (0.7 if self.fused else 3)

    def temporaries(self, on_gpu: bool) -> tuple[int, int]:
        """Returns how many copies of the largest weight, and of all weights, exist at once for a while."""
        of_all = int(self.calls > 1)
        if self.fused:
            return 0, of_all
        if on_gpu if self.foreach is None else self.foreach:
            return 0, max(of_all, min(1, self.buffers))
        return min(2, self.buffers), of_all


class OptimizerWatch:
    """Assumes AdamW until the first optimizer step on a model's weights shows what the script uses."""

    def __init__(self, model: Module) -> None:
        self.needs = OptimizerNeeds()
        self._model = weakref.ref(model)
        self._hook: RemovableHandle | None = None
        self._seen: OptimizerNeeds | None = None
        self._calls = 0  # since the watch began

    @property
    def is_known(self) -> bool:
        return self._seen is not None

    def start(self) -> None:
        """Watches the next step, unless one has been seen."""
        if self._hook is None and self._seen is None:
            self._hook, self._calls = register_optimizer_step_post_hook(self._after_step), 1

    def stop(self) -> None:
        if self._hook is not None:
            self._hook.remove()
            self._hook = None

    def count_call(self) -> bool:
        """Call it before each call of the model. Returns whether ``needs`` has just changed."""
        if self._seen is None or self._hook is None:
            self._calls += torch.is_grad_enabled()
            return False
        self.stop()
        assumed, self.needs = self.needs, replace(self._seen, calls=self._calls)
        return self.needs != assumed

    def _after_step(self, optimizer: Optimizer, args: object, kwargs: object) -> None:
        if torch.compiler.is_compiling() or (model := self._model()) is None:
            return
        own = set(map(id, model.parameters()))
        groups = [group for group in optimizer.param_groups if not own.isdisjoint(map(id, group["params"]))]
        if not groups:
            return
        states = [(each, optimizer.state.get(each)) for group in groups for each in group["params"]]
        weight_bytes = state_bytes = 0
        for weight, state in states:
            if isinstance(state, dict) and state:
                weight_bytes += weight.nbytes
                state_bytes += sum(each.nbytes for each in state.values() if _is_buffer(each))
        buffers = math.ceil(round(state_bytes / max(1, weight_bytes), 1))
        if self._seen is None or buffers > self._seen.buffers:  # of several optimizers, the largest
            foreach, fused = groups[0].get("foreach"), groups[0].get("fused")
            is_plain_adam = isinstance(optimizer, torch.optim.Adam) and foreach is None and fused is None
            self._seen = OptimizerNeeds(buffers, foreach, bool(fused), is_fused_on_workers=is_plain_adam)


def _is_buffer(state: object) -> bool:
    return isinstance(state, Tensor) and state.layout == torch.strided and state.dim() > 0
