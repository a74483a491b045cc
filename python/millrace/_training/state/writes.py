"""Notices writes into tensors without keeping a copy of them."""

from collections.abc import Collection, Iterable, Iterator, Mapping

import torch
from torch import Tensor

from ... import _native, _torch

_BLOCK = 8 << 20


class Writes:
    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self.tensors = tensors
        self._seen: dict[str, tuple[tuple[int, int], int]] = {}
        self.accept(tensors)

    def accept(self, names: Iterable[str]) -> None:
        self._seen |= {name: (_version(self.tensors[name]), checksum(self.tensors[name])) for name in names}

    def take(self, read: Collection[str] = ()) -> list[str]:
        """Returns the names of those changed since the last call. Only ``read`` shows ``.data`` writes."""
        before = {
            name: old
            for name, (version, old) in self._seen.items()
            if name in read or version != _version(self.tensors[name])
        }
        self.accept(before)
        return [name for name, old in before.items() if old != self._seen[name][1]]


def _version(tensor: Tensor) -> tuple[int, int]:
    return 0 if tensor.is_inference() else _torch.version(tensor), tensor.data_ptr()


def checksum(tensor: Tensor, idle: bool = False) -> int:
    return hash(tuple(map(_native.hash_contents, byte_blocks(tensor, idle))))


def byte_blocks(tensor: Tensor, idle: bool) -> Iterator[Tensor]:
    """Yields its bytes on the CPU. With ``idle``, the pages of a mapped tensor are dropped again."""
    for block in torch.split(tensor.detach().contiguous().view(-1).view(torch.uint8), _BLOCK):
        if type(block) is not Tensor or not block.is_cpu:  # its address may not be readable
            block = torch.empty(len(block), dtype=torch.uint8, device="cpu").copy_(block)
        yield block
        if idle:
            _native.release_pages(block)
    if idle:
        _native.release_pages(tensor)  # a page fault also maps its neighbours
