"""Float32 masters of trained 16-bit weights, which keep the updates that rounding would lose."""

import contextlib
from collections.abc import Collection, Iterator, Mapping, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from ..._convert.ir.half import master_dtype


def with_masters(trained: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns the trained parameters that need a master."""
    dtype = master_dtype(trained.values())
    return {name: weight for name, weight in trained.items() if weight.dtype != dtype}


def convert_state(optimizers: Sequence[Optimizer], weight: Tensor) -> None:
    """Gives the gradient and the optimizers' state the weight's dtype, as their ``step`` requires."""
    for optimizer in optimizers:
        state = optimizer.state.get(weight, {})
        for key, value in state.items():
            is_float = isinstance(value, Tensor) and value.is_floating_point()
            if is_float and key != "step" and (value.dim() or not weight.dim()):
                state[key] = value.to(weight.dtype)
    if weight.grad is not None:
        weight.grad = weight.grad.to(weight.dtype)


class Masters:
    """The masters, in ``values``. The model holds them rounded, unless the user has written into it."""

    def __init__(self, trained: Mapping[str, Tensor]) -> None:
        self._weights, dtype = with_masters(trained), master_dtype(trained.values())
        self.values = {name: weight.detach().to(dtype) for name, weight in self._weights.items()}

    def round_into_model(self, names: Collection[str]) -> None:
        for weight, master in self._pairs(names):
            weight.copy_(master)

    def follow_edits(self, names: Collection[str] | None = None) -> None:
        """Copies the elements that the user has changed into the masters. The others keep their digits."""
        for weight, master in self._pairs(self.values if names is None else names):
            rounded = master.to(weight.dtype)
            if not torch.equal(rounded, weight):
                master.copy_(master.where(rounded == weight, weight))

    @contextlib.contextmanager
    def in_place(self, optimizers: Sequence[Optimizer]) -> Iterator[None]:
        """Inside, the parameters are their masters. The optimizers' state stays wide afterwards."""
        self.follow_edits()
        stored = {name: weight.data for name, weight in self._weights.items()}
        try:
            for name, weight in self._weights.items():
                weight.data = self.values[name]
                convert_state(optimizers, weight)
            yield
        finally:
            for name, weight in self._weights.items():
                self.values[name].copy_(weight.data)  # an optimizer may assign to `data`
                weight.data = stored[name].copy_(weight.data)
                convert_state((), weight)

    def _pairs(self, names: Collection[str]) -> list[tuple[Tensor, Tensor]]:
        pairs = ((weight.data, self.values[name]) for name, weight in self._weights.items() if name in names)
        return [(weight, master) for weight, master in pairs if weight.shape == master.shape]
