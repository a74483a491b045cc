"""Which values of a call's integer arguments a conversion accepts."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

_SIZES = range(2, (1 << 17) + 1)  # symbolic sizes are neither 0 nor 1


def can_be_size(value: int) -> bool:
    return value in _SIZES


@dataclass
class IntegerArguments:
    """The ``values`` of the traced call. Each is fixed, unless it is ``unread`` or among the ``sizes``.

    A size enters the graph as the length of a further input, which follows the call's own tensors.
    """

    values: list[int] = field(default_factory=list)
    sizes: Sequence[int] = ()
    unread: Collection[int] = ()

    def first_mismatch(self, values: Sequence[int]) -> int | None:
        """Returns the index of a value for which the conversion does not hold."""
        for index, (own, value) in enumerate(zip(self.values, values, strict=True)):
            is_open = index in self.unread or (index in self.sizes and can_be_size(value))
            if value != own and not is_open:
                return index
        return None

    def inputs_for(self, values: Sequence[int]) -> list[Tensor]:
        return [torch.zeros(values[index], dtype=torch.uint8, device="cpu") for index in self.sizes]

    def read_from(self, tensors: Sequence[Tensor]) -> list[int]:
        """Returns the integers of a call with these tensors."""
        inputs = dict(zip(self.sizes, tensors[len(tensors) - len(self.sizes) :], strict=True))
        return [inputs[index].shape[0] if index in inputs else own for index, own in enumerate(self.values)]
