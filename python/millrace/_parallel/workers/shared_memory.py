"""Tensors in memory that local processes share. It needs no space in /dev/shm."""

import ctypes
import math
import mmap
import os
import traceback
import weakref
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..._quantized import codes_of
from ..._remote.handle import Ref, View, bytes_of
from ..._remote.link import Command
from ..._remote.moves import aliases_by_storage
from ..._tensors import mapped
from ..._tensors.exports import has_own_memory
from ..._tensors.indirect import swap_contents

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
        mapped.note_own_file(mapped.path_of_descriptor(self._descriptor))
        weakref.finalize(self, os.close, self._descriptor)

    def map_command(self, copies: bool = False) -> Command:
        """Returns the command that maps it, with its present size. See millrace/hosts/remote/commands.h."""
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


def _plain_parameters(model: torch.nn.Module | None) -> list[Tensor]:
    held = () if model is None else map(codes_of, model.parameters())
    return [each for each in held if has_own_memory(each) and each.numel()]


def _movable_aliases(weights: Sequence[Tensor]) -> list[list[Tensor]]:
    """Returns all tensors of each storage of these weights, unless one of its users could not follow it."""
    shared = mapped.shared_storages(weights)
    return [
        group
        for storage, group in aliases_by_storage(weights).items()
        if storage not in shared
        and all(has_own_memory(each) and not (each.is_conj() or each.is_neg()) for each in group)
    ]


def _leaving_bytes(aliases: Sequence[Tensor]) -> Tensor:
    """Returns their storage's bytes. It announces a write, as deferred outputs would not see later ones."""
    aliases[0].data_ptr()
    return bytes_of(aliases[0])


def _rebind(aliases: Sequence[Tensor], memory: Tensor) -> None:
    """Puts the tensors of one storage into these bytes."""
    for each in aliases:
        with torch.inference_mode(each.is_inference()):
            new = each.new_empty(0).set_(
                memory.untyped_storage(), each.storage_offset(), each.shape, each.stride()
            )
            if type(each) is Tensor and not each.requires_grad and _torch.use_count(each) > 1:
                swap_contents(each, new)  # C++ code that holds the tensor relies on its storage
            else:
                each.data = new


class SharedWeights:
    """Moves a model's parameters into one segment, together with their aliases.

    Those that an array or another process shares travel as copies, like any that the script replaces later.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        self.segment = Segment()
        dense = [each for each in _plain_parameters(model) if each.is_contiguous()]
        groups = _movable_aliases(dense)
        self.segment.reserve(sum(_aligned(group[0].untyped_storage().nbytes()) for group in groups))
        self.offsets: dict[int, int] = {}  # by address
        offset = 0
        for group in groups:
            with torch.inference_mode(False):
                old = _leaving_bytes(group)
                memory = self.segment.tensor(offset, torch.uint8, old.shape).copy_(old)
            _rebind(group, memory)
            self.offsets |= {_address(each): offset + View.of(each).begin for each in group}
            offset += _aligned(len(memory))
        self._model = weakref.ref(model)
        _in_use.add(self)

    def parameters(self) -> list[Tensor]:
        """Those that are still in the segment."""
        return [each for each in _plain_parameters(self._model()) if _address(each) in self.offsets]

    def move_back(self) -> None:
        for group in _movable_aliases(self.parameters()):
            _rebind(group, _leaving_bytes(group).clone())


_in_use = weakref.WeakSet[SharedWeights]()
_for_child: list[tuple[list[Tensor], Tensor]] = []


def _copy_before_fork() -> None:
    """A forked child must have weights of its own. A data loader's workers are spared the copy."""
    callers = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None))
    if _in_use and torch.utils.data.DataLoader.__module__ not in callers:
        groups = aliases_by_storage([each for weights in _in_use for each in weights.parameters()])
        _for_child.extend((group, _leaving_bytes(group).clone()) for group in groups.values())


def _use_copies() -> None:
    while _for_child:
        _rebind(*_for_child.pop())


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
