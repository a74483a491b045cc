"""Handles: tensors with a shape and a dtype, whose memory is a ``RemoteStorage``."""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor

from .. import _native
from .._convert.module.elsewhere import HeldElsewhere
from .._tensors import mapped
from .cluster import Cluster, ClusterDevice
from .storage import RemoteStorage

DTYPE_NAMES = {getattr(torch, name): name for name in _native.dtype_names()}  # those that messages can hold

_H = TypeVar("_H", bound="Handle")
Ref = list[object]  # see TensorRef in millrace/hosts/remote/commands.h


class View(NamedTuple):
    """Where a tensor lies in its storage."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int

    @classmethod
    def of(cls, tensor: Tensor) -> "View":
        if isinstance(tensor, Handle):
            return tensor.held_view
        return cls(tensor.dtype, tuple(tensor.shape), tensor.stride(), int(tensor.storage_offset()))

    @classmethod
    def in_ref(cls, ref: Sequence[Any]) -> "View":
        return cls(getattr(torch, ref[1]), tuple(ref[3]), tuple(ref[4]), ref[2])

    @property
    def begin(self) -> int:
        """The first byte."""
        return self.offset * self.dtype.itemsize

    @property
    def end(self) -> int:
        return _end_of(self)

    def ref(self, number: int) -> Ref:
        return [number, DTYPE_NAMES[self.dtype], self.offset, self.shape, self.strides]

    def on(self, values: Tensor) -> Tensor:
        """Returns a tensor in these bytes."""
        if 0 in self.shape:
            return torch.empty_strided(self.shape, self.strides, dtype=self.dtype, device=values.device)
        return values[self.begin : self.end].view(self.dtype).as_strided(self.shape, self.strides)


@functools.lru_cache(maxsize=1024)
def _end_of(view: View) -> int:
    if 0 in view.shape:
        return view.begin
    last = sum((size - 1) * stride for size, stride in zip(view.shape, view.strides, strict=True))
    return view.begin + (last + 1) * view.dtype.itemsize


class Handle(HeldElsewhere):
    """It reports the device of the script's own stage, wherever its memory is."""

    held: RemoteStorage
    held_view: View  # reading it from the tensor would take longer than most uses of it
    _alias: "Handle | None" = None
    own_attributes = ("held", "held_view", "_alias")

    @classmethod
    def create(cls: type[_H], held: RemoteStorage, view: View) -> _H:
        handle = cls.without_memory(
            view.shape,
            view.strides,
            view.offset,
            dtype=view.dtype,
            device=held.cluster.script_device.torch_device,
            storage_size=held.size,
        )
        handle.held, handle.held_view = held, view
        return handle

    def note_change(self, held: RemoteStorage) -> None:
        """Call it after the tensor has got another layout, or this other storage."""
        view = View(self.dtype, tuple(self.shape), self.stride(), int(self.storage_offset()))
        self.held, self.held_view, self._alias = held, view, None

    @classmethod
    def from_worker(cls: type[_H], cluster: Cluster, device: ClusterDevice, ref: Sequence[Any]) -> _H:
        """Returns the handle of a tensor that the worker has stored by itself."""
        view = View.in_ref(ref)
        held = RemoteStorage(cluster, device, view.end)
        held.number = ref[0]
        return cls.create(held, view)

    def alias(self) -> "Handle":
        """Returns a handle for reading this memory, also after this one has got another."""
        if self._alias is None:
            with torch.inference_mode(False):
                self._alias = self.create(self.held, self.held_view)
        return self._alias

    def current(self) -> Tensor:
        """Returns a plain tensor with the values, which is not to be written."""
        return View.of(self).on(self.held.values())

    def example(self) -> Tensor:
        held = self.held
        if held.copy is None and held.example is not None and held.size >= mapped.LEAST_BYTES:
            return View.of(self).on(held.example)
        return self.current()

    @property
    def is_example_current(self) -> bool:
        return self.held.copy is not None


def ref_of(handle: Handle) -> Ref:
    """Returns where its worker has it."""
    return handle.held_view.ref(handle.held.number)


def bytes_of(tensor: Tensor) -> Tensor:
    """Returns all bytes of a plain tensor's storage."""
    with torch.inference_mode(False):
        return torch.empty(0, dtype=torch.uint8, device=tensor.device).set_(tensor.untyped_storage())


def location_of(tensor: Tensor, cluster: Cluster) -> ClusterDevice:
    if isinstance(tensor, Handle):
        return tensor.held.location() if tensor.held.cluster is cluster else cluster.script_device
    if tensor.device == cluster.script_device.torch_device:
        return cluster.script_device
    return next(
        (device for device in cluster.devices if not device.link and device.torch_device == tensor.device),
        cluster.script_device,
    )
