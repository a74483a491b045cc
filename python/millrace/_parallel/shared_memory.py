"""Tensors and messages in memory that local processes share. It needs no space in /dev/shm."""

import io
import math
import mmap
import os
import pickle
import traceback
import weakref
from collections import Counter
from typing import Any

import torch
from torch import Tensor

from .._convert.calls.arguments import is_plain
from .._quantized import codes_of

_ALIGNMENT = 64


def _aligned(size: int) -> int:
    return -(-size // _ALIGNMENT) * _ALIGNMENT


def _address(tensor: Tensor) -> int:
    """Without announcing a write, where PyTorch can do that."""
    return int(getattr(tensor, "const_data_ptr", tensor.data_ptr)())


class Segment:
    """A file in memory that may grow. Another process opens it by its ``path``."""

    def __init__(self, path: str = "") -> None:
        self._descriptor = os.open(path, os.O_RDWR) if path else os.memfd_create("millrace")
        self.path = path or f"/proc/{os.getpid()}/fd/{self._descriptor}"
        _segments[self.path] = self
        self._memory: Any = b""
        weakref.finalize(self, os.close, self._descriptor)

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


_segments = weakref.WeakValueDictionary[str, Segment]()  # those that are open in this process, by path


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


def pack(message: object, outbox: Segment, weights: SharedWeights | None, copies: bool) -> bytes:
    """Pickles a message for a process that has opened both segments, with references in place of tensors.

    Tensors other than shared weights are written into ``outbox``, over those of the last message. With
    ``copies``, unpickling copies them out of it.
    """
    file, written, size = io.BytesIO(), list[tuple[int, Tensor]](), 0

    class Pickler(pickle.Pickler):
        def reducer_override(self, part: object) -> Any:
            nonlocal size
            if not isinstance(part, Tensor):
                return NotImplemented
            form = (part.dtype, tuple(part.shape))
            if weights is not None and _address(part) in weights.offsets and part.is_contiguous():
                return _tensor_in, (weights.segment.path, weights.offsets[_address(part)], *form, False)
            written.append((size, part))
            size += _aligned(part.nbytes)
            return _tensor_in, (outbox.path, written[-1][0], *form, copies)

    Pickler(file).dump(message)
    outbox.reserve(size)
    while written:
        offset, tensor = written.pop()
        outbox.tensor(offset, tensor.dtype, tuple(tensor.shape)).copy_(tensor.detach())
    return file.getvalue()


def _tensor_in(path: str, offset: int, dtype: torch.dtype, shape: tuple[int, ...], copies: bool) -> Tensor:
    tensor = _segments[path].tensor(offset, dtype, shape)
    return tensor.clone() if copies else tensor
