"""Tensors in memory that a file backs.

Mappings of safetensors files are read-only: writing into one ends the process.
"""

import contextlib
import ctypes
import functools
import itertools
import mmap
import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from . import _native

_LEAST_FILE_BYTES = 8 << 20
_SPARE_COPIES = 16  # the disk must keep room for checkpoints


class InFile(NamedTuple):
    """Stands for a mapped tensor in a message to another process."""

    path: str
    key: str


def resolve(tensors: Mapping[str, Tensor | InFile]) -> dict[str, Tensor]:
    """Maps the files in this process."""
    stored = functools.cache(_native.map_weights)
    return {name: stored(t.path)[t.key] if isinstance(t, InFile) else t for name, t in tensors.items()}


def read(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """A contiguous copy, which leaves nothing of a mapped tensor resident."""
    copy = torch.empty(tensor.shape, dtype=dtype, device="cpu")
    _native.copy_initial(copy, tensor)
    return copy


def copies_in_file(
    tensors: Sequence[Tensor], folder: Path, load: Callable[[Tensor], Tensor] = lambda tensor: tensor
) -> list[Tensor] | None:
    """Copies tensors without gaps into a private mapping of a temporary file. ``load`` gives one's values.

    A copy is read and written like any tensor, and the system can drop the pages that have not been written.
    Returns None if the tensors are small, or if the file cannot be written.
    """
    pages = (-(-each.nbytes // mmap.PAGESIZE) for each in tensors)
    *offsets, total = itertools.accumulate((count * mmap.PAGESIZE for count in pages), initial=0)
    if total < _LEAST_FILE_BYTES:
        return None
    with contextlib.suppress(OSError, RuntimeError), torch.inference_mode(False):
        folder.mkdir(parents=True, exist_ok=True)
        if shutil.disk_usage(folder).free < _SPARE_COPIES * total:
            return None
        with tempfile.TemporaryFile(dir=folder) as file:
            for each, offset in zip(map(load, tensors), offsets, strict=True):
                file.seek(offset)
                file.write((ctypes.c_char * each.nbytes).from_address(each.data_ptr()))
            file.flush()
            mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        return [
            torch.frombuffer(mapping, dtype=each.dtype, count=each.numel(), offset=offset).as_strided(
                each.shape, each.stride()
            )
            for each, offset in zip(tensors, offsets, strict=True)
        ]
    return None


def in_foreign_memory(tensors: Mapping[str, Tensor]) -> list[str]:
    """Returns the names of tensors whose memory another library, such as NumPy, can write unnoticed."""
    borrowed = {name: each for name, each in tensors.items() if not each.untyped_storage().resizable()}
    anonymous = _outside_files(tuple(each.const_data_ptr() for each in borrowed.values()))
    return [name for name, is_anonymous in zip(borrowed, anonymous, strict=True) if is_anonymous]


@functools.lru_cache(maxsize=16)
def _outside_files(addresses: tuple[int, ...]) -> list[bool]:
    lines = (line.split() for line in Path("/proc/self/maps").read_text(errors="replace").splitlines())
    files = [[int(end, 16) for end in fields[0].split("-")] for fields in lines if fields[4] != "0"]
    return [not any(begin <= address < end for begin, end in files) for address in addresses]
