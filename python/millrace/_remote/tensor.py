"""``RemoteTensor``: a handle that behaves like any other tensor."""

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from .. import _torch
from . import operators
from .handle import Handle, View
from .operands import current_values
from .storage import RemoteStorage, WriteWatcher

OWN_ATTRIBUTES = ("held", _torch.IS_PARAMETER)


def _of_values(name: str) -> Callable[..., Any]:
    """Returns a method that runs on fetched values. Tensor's own would read memory directly."""

    def method(self: "RemoteTensor", *args: object, **kwargs: object) -> object:
        with self.held.fleet.lock:
            (values,) = current_values([self.detach()])
        return getattr(values.to(self.device).requires_grad_(self.requires_grad), name)(*args, **kwargs)

    return method


class RemoteTensor(Handle):
    """Operators on it run where its memory is. What bypasses the dispatcher gets a copy of the values."""

    held: RemoteStorage
    __torch_function__: Any = _torch.disabled_torch_function

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Sequence[type], args: Any = (), kwargs: Mapping[str, object] | None = None
    ) -> object:
        if any(kind is not cls for kind in types):  # such a tensor gets its values first
            return NotImplemented
        return operators.dispatch(func, args, kwargs or {})

    if not TYPE_CHECKING:
        data = property(_torch.get_data, operators.adopt_values)

    def _fetched(self) -> Tensor:
        with self.held.fleet.lock, torch.inference_mode(False):
            return self.current()

    # The memory is the tensor's until the next operator or call that reads it on its worker.
    def data_ptr(self) -> int:
        with self.held.fleet.lock, torch.inference_mode(False):
            return View.of(self).on(self.held.lend()).data_ptr()

    def const_data_ptr(self) -> int:
        return self._fetched().const_data_ptr()

    def untyped_storage(self) -> torch.UntypedStorage:
        with self.held.fleet.lock:
            return self.held.lend().untyped_storage()

    def numpy(self, *, force: bool = False) -> Any:
        """Returns a read-only array, because a write would not reach the worker."""
        array = _of_values("numpy")(self, force=force)
        array.flags.writeable = False
        return array

    tolist, __format__ = _of_values("tolist"), _of_values("__format__")

    def __dlpack__(self, *args: Any, **kwargs: Any) -> Any:
        raise BufferError(
            "a worker holds this tensor, so its memory cannot be shared; use numpy() for a copy"
        )

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        if self.held.is_lost:
            return f"tensor(<lost with {self.held.site.name}>, size={tuple(self.shape)})"
        text = _of_values("__repr__")(self)
        return f"Parameter containing:\n{text}" if isinstance(self, torch.nn.Parameter) else text

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Pickles an ordinary tensor or parameter on the CPU, because one GPU may not hold them all."""
        values = self._fetched().cpu()
        is_parameter = isinstance(self, torch.nn.Parameter)
        plain = torch.nn.Parameter(values, self.requires_grad) if is_parameter else values
        vars(plain).update(attributes_of(self))
        return plain.requires_grad_(self.requires_grad).__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def __copy__(self) -> Tensor:
        alias = self.data.requires_grad_(self.requires_grad)
        vars(alias).update(vars(self))
        return alias

    def __deepcopy__(self, memo: dict[Any, Any]) -> Tensor:
        """Copies it on its worker. Aliases stay aliases, except of parameters, as in PyTorch."""
        if not self.is_leaf:
            raise RuntimeError("Only Tensors created explicitly by the user support the deepcopy protocol")
        is_parameter = isinstance(self, torch.nn.Parameter)
        clones = {} if is_parameter else memo.setdefault(RemoteStorage, {})
        with self.held.fleet.lock:
            held = clones[self.held] = clones.get(self.held) or self.held.clone()
        result = memo[id(self)] = self.create(held, View.of(self)).requires_grad_(self.requires_grad)
        if is_parameter:
            setattr(result, _torch.IS_PARAMETER, True)
        else:
            result.grad = copy.deepcopy(self.grad, memo)
            vars(result).update(copy.deepcopy(attributes_of(self), memo))
        return result


def attributes_of(tensor: Tensor) -> dict[str, object]:
    """Returns those that the script has set."""
    return {name: value for name, value in vars(tensor).items() if name not in OWN_ATTRIBUTES}


class _Fetch(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, handle: Tensor) -> Tensor:
        return current_values([handle])[0].to(handle.device, copy=True)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return gradient


def fetched(tensor: Tensor) -> Tensor:
    """Returns an ordinary tensor in place of a handle. Gradients flow through it."""
    if not isinstance(tensor, Handle):
        return tensor
    with tensor.held.fleet.lock:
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
        clone = storage.clone()
        with torch.inference_mode(False):
            for name in self._names.pop(storage):
                self.tensors[name] = RemoteTensor.create(clone, View.of(self.tensors[name]))
