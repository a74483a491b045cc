"""Tensors that are read-only mappings of safetensors files. Writing into one ends the process."""

import functools
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from . import _native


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
