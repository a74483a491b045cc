"""Tensors in memory that local processes share. It needs no space in /dev/shm."""

import ctypes
import math
import mmap
import os
import traceback
import weakref
from collections import Counter
from typing import Any

import torch
from torch import Tensor

from ..._convert.calls.arguments import is_plain
from ..._quantized import codes_of
from ..._remote.handle import Ref, View
from ..._remote.link import Command

_ALIGNMENT = 64
_MFD_CLOEXEC = 1


def _aligned(size: int) -> int:
    return -(-size // _ALIGNMENT) * _ALIGNMENT


def _address(tensor: Tensor) -> int:
    """Without announcing a write, where PyTorch can do that."""
    return int(getattr(tensor, "const_data_ptr", tensor.data_ptr)())


def _create_memory_file() -> int:
    """Returns the descriptor of a new file in memory. Conda's builds of Python lack ``os.memfd_create``."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"millrace", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


class Segment:
    """A file in memory that may grow. A worker process maps it as the storage ``number``."""

    def __init__(self) -> None:
        self.number = 0
        self._descriptor = _create_memory_file()
        self._memory: Any = b""
        weakref.finalize(self, os.close, self._descriptor)

    def map_command(self, copies: bool = False) -> Command:
        """Returns the command that maps it, with its present size. See millrace/remote/commands.h."""
        command = {"do": "map", "storage": self.number, "copies": copies}
        return command | {"process": os.getpid(), "descriptor": self._descriptor}

    def reserve(self, size: int) -> None:
        if size > os.fstat(self._descriptor).st_size:
            os.ftruncate(self._descriptor, size)

    def tensor(self, offset: int, dtype: torch.dtype, shape: tuple[int, ...]) -> Tensor:
        """Its storage is its own and has exactly its size, as savers of state dicts expect."""
        count = math.prod(shape)
        if count == 0:
            return torch.empty(shape, dtype=dtype, device="cpu")
        if offset + count * dtype.itemsize > len(self._memory):
            self._memory = mmap.mmap(self._descriptor, 0)
        return torch.frombuffer(self._memory, dtype=dtype, count=count, offset=offset).view(shape)


class SharedWeights:
    """Moves a model's parameters into one segment. Any that the script replaces later travel as copies."""

    def __init__(self, model: torch.nn.Module) -> None:
        self.segment = Segment()
        held = map(codes_of, model.parameters())
        dense = [p for p in held if is_plain(p) and p.is_cpu and p.is_contiguous() and p.numel()]
        owners = Counter(parameter.data_ptr() for parameter in dense)
        moved = [parameter for parameter in dense if owners[parameter.data_ptr()] == 1]
        self.segment.reserve(sum(_aligned(parameter.nbytes) for parameter in moved))
        self.offsets: dict[int, int] = {}  # by address
        offset = 0
        for parameter in moved:
            parameter.data = self.segment.tensor(offset, parameter.dtype, parameter.shape).copy_(
                parameter.data
            )
            self.offsets[parameter.data_ptr()] = offset
            offset += _aligned(parameter.nbytes)
        self._model = weakref.ref(model)
        _in_use.add(self)

    def parameters(self) -> list[Tensor]:
        """Those that are still in the segment."""
        model = self._model()
        found = filter(is_plain, () if model is None else map(codes_of, model.parameters()))
        return [parameter for parameter in found if _address(parameter) in self.offsets]

    def move_back(self) -> None:
        for parameter in self.parameters():
            parameter.data = parameter.data.clone()


_in_use = weakref.WeakSet[SharedWeights]()
_for_child: list[tuple[Tensor, Tensor]] = []


def _copy_before_fork() -> None:
    """A forked child must have weights of its own. A data loader's workers are spared the copy."""
    callers = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None))
    if _in_use and torch.utils.data.DataLoader.__module__ not in callers:
        _for_child.extend(
            (each, each.detach().clone()) for weights in _in_use for each in weights.parameters()
        )


def _use_copies() -> None:
    while _for_child:
        parameter, copy = _for_child.pop()
        parameter.data = copy


os.register_at_fork(before=_copy_before_fork, after_in_parent=_for_child.clear, after_in_child=_use_copies)


class Outbox:
    """Passes tensors to worker processes: shared weights in place, and others through a segment."""

    def __init__(self, weights: SharedWeights) -> None:
        self.segment, self._weights = Segment(), weights
        self._capacity = self._size = 0
        self._pending: list[tuple[int, Tensor]] = []

    def ref(self, tensor: Tensor) -> Ref:
        """Returns where a worker finds the tensor after the next ``write``."""
        segment, offset = self._weights.segment, self._weights.offsets.get(_address(tensor))
        if offset is None or not tensor.is_contiguous():
            segment, offset = self.segment, self._size
            self._pending.append((offset, tensor))
            self._size += _aligned(tensor.nbytes)
        strides = (
            tensor.stride() if tensor.is_contiguous() else torch.empty(tensor.shape, device="meta").stride()
        )
        return View(tensor.dtype, tuple(tensor.shape), strides, offset // tensor.itemsize).ref(segment.number)

    def write(self) -> bool:
        """Writes the tensors over those of the last time. Returns whether the segment has grown."""
        has_grown = self._size > self._capacity
        self._capacity, self._size = max(self._capacity, self._size), 0
        self.segment.reserve(self._capacity)
        while self._pending:
            offset, tensor = self._pending.pop()
            self.segment.tensor(offset, tensor.dtype, tuple(tensor.shape)).copy_(tensor.detach())
        return has_grown
