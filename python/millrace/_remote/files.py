"""Memory that a temporary file backs, so that the system can reclaim it."""

import os
import tempfile

import torch
from torch import Tensor

from .._convert import cache
from .._errors import Error
from .._mapped import in_foreign_memory

LEAST_BYTES = 64 << 10  # a smaller tensor is not worth a mapping


def empty_in_file(size: int) -> Tensor:
    """Returns ``size`` bytes. The file is in the cache folder, because /tmp often is memory itself."""
    if size < LEAST_BYTES:
        return torch.empty(size, dtype=torch.uint8, device="cpu")
    folder = cache.folder()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=folder) as file:
            os.posix_fallocate(file.fileno(), 0, size)  # or a full disk would end the process later
            return torch.from_file(file.name, shared=True, size=size, dtype=torch.uint8, device="cpu")
    except OSError as error:
        raise Error(
            f"cannot keep {size / 1e6:,.0f} MB of a worker's tensors in {folder} ({error.strerror}); "
            "set MILLRACE_CACHE to a folder with more room",
            code="no-space",
        ) from error


def is_in_file(tensor: Tensor) -> bool:
    return not tensor.untyped_storage().resizable() and not in_foreign_memory({"": tensor})


def in_file(values: Tensor, may_share: bool) -> Tensor:
    """Returns a copy of these bytes in a file, or else in memory. With ``may_share`` it may be no copy."""
    if may_share and values.is_cpu and (values.numel() < LEAST_BYTES or is_in_file(values)):
        return values
    try:
        return empty_in_file(values.numel()).copy_(values)
    except Error:
        return values.to("cpu", copy=not may_share)
