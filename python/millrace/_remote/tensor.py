"""``RemoteTensor``: a handle that behaves like any other tensor."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from .. import _torch
from .._convert.module.layouts import is_expanded, with_strides
from . import operators
from .handle import Handle, View
from .operands import current_values
from .storage import RemoteStorage, WriteWatcher


class RemoteTensor(Handle):
    """Operators on it run where its memory is."""

    held: RemoteStorage

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Sequence[type], args: Any = (), kwargs: Mapping[str, object] | None = None
    ) -> object:
        if any(kind is not cls for kind in types):  # such a tensor gets its values first
            return NotImplemented
        return operators.dispatch(func, args, kwargs or {})

    if not TYPE_CHECKING:
        data = property(_torch.get_data, operators.adopt_values)

    def local_tensor(self) -> Tensor:
        with self.held.cluster.lock, torch.inference_mode(False):
            return View.of(self).on(self.held.own_values())

    def lend(self) -> Tensor:
        """The memory is the tensor's until the next operator or call that reads it on its worker."""
        with self.held.cluster.lock, torch.inference_mode(False):
            return View.of(self).on(self.held.lend())

    def read_values(self) -> Tensor:
        with self.held.cluster.lock:
            return current_values([self.detach()])[0]

    def copy_values(self, memo: dict[Any, Any]) -> Tensor:
        """Copies it on its worker. Aliases stay aliases, except of parameters, as in PyTorch."""
        clones = {} if isinstance(self, torch.nn.Parameter) else memo.setdefault(RemoteStorage, {})
        with self.held.cluster.lock:
            held = clones[self.held] = clones.get(self.held) or self.held.clone()
        return self.create(held, View.of(self))

    def __dlpack__(self, *args: Any, **kwargs: Any) -> Any:
        """Refuses to share memory, which an array would keep after the worker has changed the values."""
        if not kwargs.get("copy"):
            raise BufferError("a worker holds this tensor, so its memory cannot be shared; pass copy=True")
        return super().__dlpack__(*args, **kwargs)

    def describe_values(self) -> str:
        if self.held.is_lost:
            return f"tensor(<lost with {self.held.device.name}>, size={tuple(self.shape)})"
        return super().describe_values()


class _Fetch(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, handle: Tensor) -> Tensor:
        values = current_values([handle])[0].to(handle.device)
        return values.clone() if is_expanded(handle) else with_strides(values, handle.stride())

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return gradient


def fetched(tensor: Tensor) -> Tensor:
    """Returns an ordinary tensor in place of a handle. Gradients flow through it."""
    if not isinstance(tensor, Handle):
        return tensor
    with tensor.held.cluster.lock:
        return _Fetch.apply(tensor)  # type: ignore[no-any-return]


class Preserved:
    """Keeps the values that some handles have now. A storage is copied only just before it is written.

    A ``watcher`` is told of writes instead, and passes on those before which it still needs a copy.
    """

    def __init__(self, handles: Mapping[str, Handle], watcher: WriteWatcher | None = None) -> None:
        self.tensors = dict(handles)
        self._names: dict[RemoteStorage, list[str]] = {}
        for name, handle in handles.items():
            self._names.setdefault(handle.held, []).append(name)
            handle.held.watch(watcher or self)

    def before_write(self, storage: RemoteStorage) -> None:
        clone = storage.clone(in_script=storage.is_frozen)
        with torch.inference_mode(False):
            for name in self._names.pop(storage):
                self.tensors[name] = RemoteTensor.create(clone, View.of(self.tensors[name]))
