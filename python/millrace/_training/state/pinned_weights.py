"""The workers train a copy of the weights, so those of a module on a GPU wait in pinned host memory.

A GPU can address such memory. They remain CUDA tensors, and work as before, only more slowly.
"""

import contextlib

import torch
from torch import Tensor

from .initial_weights import owns_large_storage


class PinnedWeights:
    def __init__(self) -> None:
        self._moved: list[tuple[Tensor, int]] = []  # each with its new address

    def move(self, model: torch.nn.Module) -> None:
        """Moves large parameters that have no other views into pinned memory, until pinning fails."""
        with contextlib.suppress(RuntimeError), torch.inference_mode(False):
            for each in model.parameters():
                if type(each) is torch.nn.Parameter and _is_on_gpu(each) and owns_large_storage(each):
                    flat = _pinned_bytes(each.nbytes, each.device).view(each.dtype)
                    each.data = flat.as_strided(each.shape, each.stride()).copy_(each.detach())
                    self._moved.append((each, each.data_ptr()))

    def restore(self) -> None:
        """Moves them back. Those for which the GPU has no room stay until the next call."""
        with contextlib.suppress(torch.OutOfMemoryError), torch.inference_mode(False):
            while self._moved:
                each, address = self._moved[-1]
                if each.data_ptr() == address:
                    each.data = each.detach().clone()
                self._moved.pop()


class _PinnedArray:
    def __init__(self, size: int, device: torch.device) -> None:
        self._device = device
        self._host = torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=True)
        data = (self._host.data_ptr(), False)
        self.__cuda_array_interface__ = {"shape": (size,), "typestr": "|u1", "data": data, "version": 2}

    def __del__(self) -> None:
        # The host's allocator knows nothing of queued kernels. This fails at exit and after a fork.
        with contextlib.suppress(Exception):
            torch.cuda.synchronize(self._device)


def _is_on_gpu(tensor: Tensor) -> bool:
    return tensor.is_cuda and tensor.layout == torch.strided


def _pinned_bytes(size: int, device: torch.device) -> Tensor:
    with torch.cuda.device(device):
        return torch.as_tensor(_PinnedArray(size, device), device=device)
