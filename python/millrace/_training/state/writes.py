"""Notices writes into tensors without keeping a copy of them."""

from collections.abc import Collection, Iterable, Mapping

import torch
from torch import Tensor

from ... import _native, _torch

_BLOCK = 8 << 20


class Writes:
    def __init__(self, tensors: Mapping[str, Tensor], idle: bool = False) -> None:
        """With ``idle``, the pages of mapped tensors are dropped again after each read."""
        self.tensors, self._idle = tensors, idle
        self._seen: dict[str, tuple[tuple[int, int], int]] = {}
        self.accept(tensors)

    def accept(self, names: Iterable[str]) -> None:
        self._seen |= {
            name: (_version(self.tensors[name]), _checksum(self.tensors[name], self._idle)) for name in names
        }

    def touched(self) -> set[str]:
        """Returns the names of those with a write that PyTorch has counted, even of the same values."""
        return {name for name, (old, _) in self._seen.items() if old[0] != _version(self.tensors[name])[0]}

    def take(self, read: Collection[str] = ()) -> list[str]:
        """Returns the names of those changed since the last call. Only ``read`` shows ``.data`` writes."""
        before = {
            name: checksum
            for name, (version, checksum) in self._seen.items()
            if name in read or version != _version(self.tensors[name])
        }
        self.accept(before)
        return [name for name, checksum in before.items() if checksum != self._seen[name][1]]


def _version(tensor: Tensor) -> tuple[int, int]:
    return 0 if tensor.is_inference() else _torch.version(tensor), tensor.data_ptr()


def _checksum(tensor: Tensor, idle: bool) -> int:
    hashes = []
    for block in torch.split(tensor.detach().contiguous().view(-1).view(torch.uint8), _BLOCK):
        if type(block) is not Tensor or not block.is_cpu:  # its address may not be readable
            block = torch.empty(len(block), dtype=torch.uint8, device="cpu").copy_(block)
        hashes.append(_native.hash_contents(block))
        if idle:
            _native.release_pages(block)
    if idle:
        _native.release_pages(tensor)  # a page fault also maps its neighbours
    return hash(tuple(hashes))
