"""The workers train a copy of the weights, so the model's own need no memory until they are used again.

They move into a private mapping of a temporary file.
"""

import ctypes
import mmap
from collections.abc import Iterable

import torch
from torch import Tensor

from ... import _native, _torch
from ..._mapped import LEAST_BYTES, copies_in_file

_MADV_PAGEOUT = 21  # Linux 5.4; unlike MADV_DONTNEED, it keeps what has been written
_madvise = ctypes.CDLL(None).madvise
_madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]


def is_dense(tensor: Tensor) -> bool:
    return tensor.is_cpu and tensor.layout == torch.strided and not torch.nn.parameter.is_lazy(tensor)


def has_other_views(tensor: Tensor) -> bool:
    return _torch.storage_use_count(tensor.untyped_storage()) > 2  # the tensor and this storage object


def move_to_file(parameters: Iterable[Tensor]) -> None:
    """Moves large parameters that have no other views into the file, if it can be written."""
    moved = [
        each
        for each in parameters
        if type(each) is torch.nn.Parameter and is_dense(each) and owns_large_storage(each)
    ]
    with torch.inference_mode(False):
        if copies := copies_in_file(moved):
            for each, copy in zip(moved, copies, strict=True):
                each.data = copy
            _native.return_freed_memory()


def page_out(tensor: Tensor) -> None:
    """Lets the system drop a mapped tensor's pages, also one from ``from_pretrained``. Values stay."""
    storage = tensor.untyped_storage()
    if tensor.is_cpu and tensor.nbytes >= LEAST_BYTES and not storage.resizable():
        skipped = tensor.data_ptr() % mmap.PAGESIZE
        _madvise(tensor.data_ptr() - skipped, tensor.nbytes + skipped, _MADV_PAGEOUT)


def owns_large_storage(tensor: Tensor) -> bool:
    if tensor.nbytes < LEAST_BYTES or has_other_views(tensor):
        return False
    storage = tensor.untyped_storage()
    return storage.resizable() and not storage.is_shared() and storage.nbytes() == tensor.nbytes
