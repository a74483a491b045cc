"""The workers train a copy of the weights, so the model's own need no memory until they are used again.

They move into a private mapping of a temporary file.
"""

from collections.abc import Iterable

import torch
from torch import Tensor

from ... import _native, _torch
from ..._quantized import QuantizedTensor
from ..._tensors.mapped import LEAST_BYTES, copies_in_file


def has_memory(tensor: Tensor) -> bool:
    has_values = not torch.nn.parameter.is_lazy(tensor) and not isinstance(tensor, QuantizedTensor)
    return has_values and not tensor.is_meta and tensor.layout == torch.strided


def has_other_views(tensor: Tensor) -> bool:
    return _torch.storage_use_count(tensor.untyped_storage()) > 2  # the tensor and this storage object


def move_to_file(parameters: Iterable[Tensor]) -> None:
    """Moves large parameters that have no other views into the file, if it can be written."""
    moved = [
        each
        for each in parameters
        if type(each) is torch.nn.Parameter and each.is_cpu and has_memory(each) and owns_large_storage(each)
    ]
    with torch.inference_mode(False):
        if copies := copies_in_file(moved):
            for each, copy in zip(moved, copies, strict=True):
                each.data = copy
            _native.return_freed_memory()


def owns_large_storage(tensor: Tensor) -> bool:
    if tensor.nbytes < LEAST_BYTES or has_other_views(tensor):
        return False
    storage = tensor.untyped_storage()
    is_shared = tensor.is_cpu and storage.is_shared()  # PyTorch calls every GPU's storage shared
    return storage.resizable() and not is_shared and storage.nbytes() == tensor.nbytes
