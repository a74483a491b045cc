"""The workers train a copy of the weights, so the model's own need no memory until they are used again.

They move into a private mapping of a temporary file. Such a tensor is read and written like any other,
and the system can drop the pages that have not been written.
"""

import contextlib
import ctypes
import itertools
import mmap
import shutil
import tempfile
from collections.abc import Iterable

import torch
from torch import Tensor

from ... import _native, _torch
from ..._convert import cache

_LEAST_TENSOR_BYTES = 64 << 10
_LEAST_TOTAL_BYTES = 8 << 20
_SPARE_COPIES = 16  # the disk must keep room for checkpoints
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
    pages = (-(-each.nbytes // mmap.PAGESIZE) for each in moved)
    *offsets, total = itertools.accumulate((count * mmap.PAGESIZE for count in pages), initial=0)
    if total < _LEAST_TOTAL_BYTES:
        return
    with contextlib.suppress(OSError, RuntimeError), torch.inference_mode(False):
        folder = cache.folder()
        folder.mkdir(parents=True, exist_ok=True)
        if shutil.disk_usage(folder).free < _SPARE_COPIES * total:
            return
        with tempfile.TemporaryFile(dir=folder) as file:
            for each, offset in zip(moved, offsets, strict=True):
                file.seek(offset)
                file.write((ctypes.c_char * each.nbytes).from_address(each.data_ptr()))
            file.flush()
            mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        for each, offset in zip(moved, offsets, strict=True):
            flat = torch.frombuffer(mapping, dtype=each.dtype, count=each.numel(), offset=offset)
            each.data = flat.as_strided(each.shape, each.stride())
        _native.return_freed_memory()


def page_out(tensor: Tensor) -> None:
    """Lets the system drop a mapped tensor's pages, also one from ``from_pretrained``. Values stay."""
    storage = tensor.untyped_storage()
    if tensor.is_cpu and tensor.nbytes >= _LEAST_TENSOR_BYTES and not storage.resizable():
        skipped = tensor.data_ptr() % mmap.PAGESIZE
        _madvise(tensor.data_ptr() - skipped, tensor.nbytes + skipped, _MADV_PAGEOUT)


def owns_large_storage(tensor: Tensor) -> bool:
    if tensor.nbytes < _LEAST_TENSOR_BYTES or has_other_views(tensor):
        return False
    storage = tensor.untyped_storage()
    return storage.resizable() and not storage.is_shared() and storage.nbytes() == tensor.nbytes
