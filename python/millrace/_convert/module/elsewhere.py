"""Tensors whose values another process holds. Conversions run on plain examples of them."""

from typing import TypeVar

import torch
from torch import Tensor

from ... import _torch
from ..._quantized import QuantizedTensor
from ..._tensors.indirect import IndirectTensor

_T = TypeVar("_T")


class HeldElsewhere(IndirectTensor):
    def example(self) -> Tensor:
        """Returns a plain tensor with the values of now or of an earlier time. It is not to be written."""
        raise NotImplementedError

    @property
    def is_example_current(self) -> bool:
        """Whether ``example`` has the present values, as it does after ``local_tensor``."""
        raise NotImplementedError


def example_of(tensor: Tensor) -> Tensor:
    if isinstance(tensor, QuantizedTensor) and isinstance(tensor.codes, HeldElsewhere):
        return tensor.with_codes(example_of(tensor.codes))
    if not isinstance(tensor, HeldElsewhere):
        return tensor
    with _torch.DisableTorchFunction(), _torch.disable_current_modes(), torch.inference_mode(False):
        return tensor.example()


def with_examples(tree: _T) -> _T:
    return _torch.tree_map_only(HeldElsewhere, example_of, tree)  # type: ignore[no-any-return]


def plain_type(tensor: Tensor) -> type[Tensor]:
    """Returns the class that the tensor has when this process holds it."""
    if isinstance(tensor, HeldElsewhere):
        return torch.nn.Parameter if isinstance(tensor, torch.nn.Parameter) else Tensor
    return type(tensor)
