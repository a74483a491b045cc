"""Tensors that have no memory of their own: handles, quantized and unread weights, and deferred outputs.

Operators reach their values through the dispatcher. For code that bypasses it, all keep one contract,
which tests/python/test_indirect_tensors.py tries on each kind:

- Pointers, storages, arrays and DLPack describe one ordinary tensor with the same values and strides.
  A write into that memory reaches the tensor, or raises.
- A pickle is an ordinary tensor on the CPU, and loads without Millrace.
- Copies keep the kind of tensor. They and pickles keep parameters, attributes and ties, as in PyTorch.
- ``other.data = tensor`` gives ``other`` the values.
- ``torch.compile`` traces them as ordinary tensors, and runs that graph one operator at a time.
- C++ code that takes the address by itself gets an error. Only ``const_data_ptr`` on a GPU returns null.
"""

import copy
import functools
import sys
import weakref
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Self

import torch
from torch import Tensor
from torch.nn import Parameter

from .. import _torch

_NO_MEMORY = (
    "Millrace keeps this tensor's values on a worker, as codes or in a file, so C++ code cannot read its "
    "memory; pass torch.empty(tensor.shape, dtype=tensor.dtype).copy_(tensor) instead"
)


def _elementwise(name: str) -> Callable[..., Tensor]:
    """Returns a method such as ``apply_``, which calls a Python function for each element in place."""

    def method(self: "IndirectTensor", *args: object) -> Tensor:
        values = self.read_values().clone().requires_grad_(self.requires_grad)
        others = (each.read_values() if isinstance(each, IndirectTensor) else each for each in args)
        return self.copy_(getattr(values, name)(*others))

    return method


class IndirectTensor(Tensor):
    """A subclass implements ``__torch_dispatch__``, ``local_tensor`` and ``copy_values``."""

    own_attributes: ClassVar[tuple[str, ...]] = ()  # as opposed to those that a script sets
    keeps_local_tensor: ClassVar[bool] = False  # whether that memory stays the tensor's for good
    __torch_function__: Any = _torch.disabled_torch_function

    @classmethod
    def without_memory(cls, shape: Sequence[int], *layout: Any, **options: Any) -> Self:
        """Creates one. ``layout`` are the strides and the storage offset."""
        tensor = _torch.make_wrapper_subclass(cls, shape, *layout, **options)
        if tensor.is_cpu:
            _torch.forbid_data_access(_torch.storage_id(tensor), _NO_MEMORY)
        else:  # autograd reads the address of a gradient that it hands to another stream
            _torch.forbid_mutable_data_access(tensor)
        if _torch.DYNAMO in sys.modules:
            _torch.compile_as_plain(IndirectTensor)
        return tensor

    def local_tensor(self) -> Tensor:
        """Returns an ordinary tensor with the values and the layout, which is not to be written."""
        raise NotImplementedError

    def lend(self) -> Tensor:
        """Returns ``local_tensor`` for code that keeps only its address, and may write there."""
        return self.local_tensor()

    def read_values(self) -> Tensor:
        """Returns the values in any layout, which may be cheaper for a small view."""
        return self.local_tensor()

    def copy_values(self, memo: dict[Any, Any]) -> Tensor:
        """Returns an independent tensor for ``deepcopy``, without attributes or a gradient."""
        raise NotImplementedError

    def data_ptr(self) -> int:
        return self.lend().data_ptr()

    def const_data_ptr(self) -> int:
        return self.lend().const_data_ptr()

    def untyped_storage(self) -> torch.UntypedStorage:
        return self.lend().untyped_storage()

    def __dlpack__(self, *args: Any, **kwargs: Any) -> Any:
        return _in_place_of(self, self.lend()).__dlpack__(*args, **kwargs)

    def numpy(self, *, force: bool = False) -> Any:
        """Returns a read-only array if a later write could not reach the tensor."""
        is_writable = self.keeps_local_tensor
        array = _in_place_of(self, self.read_values()).numpy(force=force)
        if not is_writable:
            array.flags.writeable = False
        return array

    def tolist(self) -> Any:
        return self.read_values().tolist()

    apply_, map_, map2_ = _elementwise("apply_"), _elementwise("map_"), _elementwise("map2_")

    def __format__(self, format_spec: str) -> str:
        return object.__format__(self, format_spec) if self.dim() else format(self.tolist(), format_spec)

    def describe_values(self) -> str:
        return repr(_in_place_of(self, self.read_values()))

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        text = self.describe_values()
        return f"Parameter containing:\n{text}" if isinstance(self, Parameter) else text

    def __reduce_ex__(self, protocol: Any) -> Any:
        plain = with_role_of(self, self.local_tensor().detach().cpu())  # one GPU may not hold them all
        vars(plain).update(attributes_of(self))
        return plain.__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def __copy__(self) -> Tensor:
        alias = with_role_of(self, self.detach())
        vars(alias).update(attributes_of(self))
        return alias

    def __deepcopy__(self, memo: dict[Any, Any]) -> Tensor:
        if not self.is_leaf:
            raise RuntimeError("Only Tensors created explicitly by the user support the deepcopy protocol")
        result = memo[id(self)] = with_role_of(self, self.copy_values(memo))
        if self.grad is not None and not isinstance(self, Parameter):
            result.grad = copy.deepcopy(self.grad, memo)
        vars(result).update(copy.deepcopy(attributes_of(self), memo))
        return result


def _in_place_of(tensor: Tensor, values: Tensor) -> Tensor:
    """Gives the values the tensor's device and ``requires_grad``, so that PyTorch refuses the same calls."""
    return values.detach().to(tensor.device).requires_grad_(tensor.requires_grad)


def with_role_of(tensor: Tensor, values: Tensor) -> Tensor:
    """Makes ``values`` a parameter if the tensor is one, and gives it the tensor's ``requires_grad``."""
    if isinstance(tensor, Parameter) and not isinstance(values, IndirectTensor):
        return Parameter(values, tensor.requires_grad)
    if isinstance(tensor, Parameter):
        setattr(values, _torch.IS_PARAMETER, True)
    return values.requires_grad_(tensor.requires_grad)


def attributes_of(tensor: Tensor) -> dict[str, object]:
    """Returns the attributes that the script has set."""
    own = (*getattr(tensor, "own_attributes", ()), _torch.IS_PARAMETER)
    return {name: value for name, value in vars(tensor).items() if name not in own}


def swap_contents(tensor: Tensor, new: Tensor) -> None:
    """Exchanges the values and classes of two tensors. The first keeps the script's attributes."""
    attributes = attributes_of(tensor)
    old_own = {name: value for name, value in vars(tensor).items() if name not in attributes}
    with _torch.DisableTorchFunction():
        _torch.swap_tensor_impl(tensor, new)
    tensor.__class__, new.__class__ = type(new), type(tensor)
    tensor.__dict__, new.__dict__ = attributes | vars(new), old_own


def ordinary(tensor: Tensor) -> Tensor:
    """Returns an ordinary tensor that may be kept and written: an alias if possible, or else a copy."""
    if not isinstance(tensor, IndirectTensor):
        return tensor
    return (
        tensor.local_tensor()
        if tensor.keeps_local_tensor
        else tensor.read_values().to(tensor.device, copy=True)
    )


@functools.singledispatch
def assign_data(values: Tensor, target: Tensor) -> None:
    """Does ``target.data = values``. PyTorch's own would share a storage that has no memory."""
    _torch.set_data(target, ordinary(values))


_owners = weakref.WeakSet[object]()


def adapt_pytorch(owner: object) -> None:
    """Prepares ``torch.compile`` for indirect tensors, and ``Tensor.data`` for as long as ``owner`` lives."""
    _torch.compile_as_plain(IndirectTensor)
    if owner not in _owners:
        _owners.add(owner)
        weakref.finalize(owner, _restore_data)
    if "data" not in vars(Tensor):
        Tensor.data = property(_torch.get_data, lambda target, values: assign_data(values, target))  # type: ignore[assignment]


def _restore_data() -> None:
    if not any(True for _ in _owners) and "data" in vars(Tensor):
        del Tensor.data
