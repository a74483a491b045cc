"""Notices writes into tensors without keeping a copy of them."""

from collections.abc import Collection, Iterable, Mapping

import torch
from torch import Tensor

_BLOCK = 1 << 18


class Writes:
    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self.tensors = tensors
        self._seen: dict[str, tuple[tuple[int, int], int]] = {}
        self.accept(tensors)

    def accept(self, names: Iterable[str]) -> None:
        self._seen |= {name: (_version(self.tensors[name]), _checksum(self.tensors[name])) for name in names}

    def touched(self) -> set[str]:
        """Those with a write that PyTorch has counted, even of the same values."""
        return {name for name, (old, _) in self._seen.items() if old[0] != _version(self.tensors[name])[0]}

    def take(self, read: Collection[str] = ()) -> list[str]:
        """Those changed since the last time. A write through ``.data`` is found only among ``read``."""
        before = {
            name: checksum
            for name, (version, checksum) in self._seen.items()
            if name in read or version != _version(self.tensors[name])
        }
        self.accept(before)
        return [name for name, checksum in before.items() if checksum != self._seen[name][1]]


def _version(tensor: Tensor) -> tuple[int, int]:
    return 0 if tensor.is_inference() else tensor._version, tensor.data_ptr()


def _checksum(tensor: Tensor) -> int:
    """Words are weighted by their position, so that a permutation, as of a mask, changes it too."""
    content = tensor.detach().contiguous().view(-1).view(torch.uint8)
    words = content.view(torch.int32) if tensor.element_size() >= 4 else content
    weights = torch.arange(1, min(len(words), _BLOCK) + 1).square_()
    return hash(tuple(int((block * weights[: len(block)]).sum()) for block in torch.split(words, _BLOCK)))
