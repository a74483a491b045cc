"""Notices when the script uses a tensor's values, so that the trainer needs to supply them only then."""

import copy
import functools
import sys
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import Tensor
from torch.utils.dlpack import from_dlpack

from ... import _torch

_NO_VALUES = (
    "the trainer's workers have this tensor's values, and this code has bypassed PyTorch's operators; call "
    "trainer.gather() first"
)
# The methods and properties that do not depend on a tensor's values or memory.
_METADATA = frozenset(
    (
        *("shape", "size", "ndim", "dim", "numel", "nelement", "__len__", "layout", "is_sparse", "is_nested"),
        *("dtype", "element_size", "itemsize", "nbytes", "is_floating_point", "is_complex", "is_quantized"),
        *("device", "get_device", "is_cpu", "is_cuda", "is_meta", "requires_grad", "requires_grad_", "grad"),
        *("grad_fn", "is_leaf", "register_hook", "register_post_accumulate_grad_hook"),
        *_torch.ALL_TENSOR_HOOKS,
    )
)
_watched: dict[int, "WatchedTensor"] = {}  # by the id of the tensor

OnUse = Callable[["WatchedTensor", bool], None]  # also gets whether the use overwrites all values


class WatchedTensor:
    """One of the script's tensors. Between ``take_back`` and the next hand-over, it is the trainer's.

    A watched tensor has a subclass whose first operator calls ``on_use``, which must end the watch or raise.

    A lent tensor is on a second storage for the same memory. Only the script's views refer to that storage,
    and no conversion's, so that ``has_views`` can count them.
    """

    def __init__(self, name: str, tensor: Tensor, on_use: OnUse, has_views: bool = False) -> None:
        self.name, self.tensor, self.on_use = name, tensor, on_use
        self.is_watched = False
        self.former: Tensor | None = None  # what was lent before the script assigned to `data`
        self._has_uncounted_views = has_views
        self._class = type(tensor)
        self._own: Tensor | None = None  # the memory, while the tensor is on another storage
        self._lent: Tensor | None = None
        self._blank: Tensor | None = None
        self._references = 0 if tensor.is_cpu else _references(tensor)  # no conversion refers to a GPU

    def has_views(self) -> bool:
        """Whether the script can reach the memory without the tensor. Call it after ``take_back``."""
        if self._references:
            return self._has_uncounted_views or _references(self.tensor) > self._references
        return self._has_uncounted_views or (self._lent is not None and _references(self._lent) > 1)

    def watch(self) -> None:
        if id(self.tensor) in _watched:  # by another trainer
            _use(self.tensor)
        self._class, self.is_watched = type(self.tensor), True
        self.tensor.__class__, _watched[id(self.tensor)] = _watching_class(self._class), self

    def hide(self) -> None:
        """Watches a tensor whose values are old. Code that bypasses the operators gets an error."""
        own = self._own = self.tensor.data
        if self._blank is None or (self._blank.shape, self._blank.dtype) != (own.shape, own.dtype):
            self._blank = blank(own.shape, own.dtype, own.device)
        self.tensor.data = self._blank
        self.watch()

    def lend(self) -> None:
        own = self._own = self.tensor.data
        if own.is_cpu and not (self._has_uncounted_views or own.is_inference()):
            if self._lent is None or not is_same_memory(self._lent, own):
                self._lent = from_dlpack(own).as_strided(own.shape, own.stride()).data
            self.tensor.data = self._lent

    def take_back(self) -> None:
        own, self._own, tensor = self._own, None, self.tensor
        if self.is_watched:
            tensor.__class__, self.is_watched = self._class, False
            del _watched[id(tensor)]
        elif own is not None and not is_same_memory(tensor, own):  # the script has assigned to `data`
            self.former, self._lent = self._lent if self._lent is not None else own, None
            self._has_uncounted_views = bool(with_views([tensor]))
            self._references = 0 if tensor.is_cpu else _references(tensor)
            return
        if own is not None:
            tensor.data = own

    def release(self) -> None:
        """Leaves the tensor to the script, on a storage to which nothing of this trainer refers."""
        if self.is_watched or id(self.tensor) not in _watched:  # or a later trainer has it
            self.take_back()
            self.lend()
            self._lent = None


def blank(shape: torch.Size, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Returns a tensor without memory, whose values cannot be read."""
    tensor = torch.empty((), dtype=dtype, device=device).expand(shape).data
    _torch.forbid_data_access(_torch.storage_id(tensor), _NO_VALUES)
    return tensor


def with_views(tensors: Collection[Tensor]) -> set[int]:
    """Returns the ids of those whose memory other tensors or other processes can reach."""
    counts = Counter(map(_torch.storage_id, tensors))
    return {
        id(each)
        for each in tensors
        if _references(each) > counts[_torch.storage_id(each)]
        or (each.is_cpu and each.untyped_storage().is_shared())
    }


def is_same_memory(one: Tensor, other: Tensor) -> bool:
    return (one.data_ptr(), one.shape, one.stride()) == (other.data_ptr(), other.shape, other.stride())


def _references(tensor: Tensor) -> int:
    """Counts the tensors on its storage."""
    return _torch.storage_use_count(tensor.untyped_storage()) - 1


def _use(value: object, overwrites: bool = False) -> None:
    if (slot := _watched.get(id(value))) is not None:
        with _torch.disable_current_modes(), torch.inference_mode(False), torch.no_grad():
            slot.on_use(slot, overwrites)
    elif isinstance(value, list | tuple | dict):
        for each in value.values() if isinstance(value, dict) else value:
            _use(each)


def _torch_function(cls: type, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
    kwargs, name = kwargs or {}, getattr(func, "__name__", "")
    if name in ("__get__", "__set__"):
        name = getattr(func.__self__, "__name__", "")
    if name in _METADATA:
        with _torch.DisableTorchFunction():
            return func(*args, **kwargs)
    if func is Tensor.copy_ and args[1:]:
        _use(args[1])
        _use(args[0], overwrites=True)
    _use((args, kwargs))
    return func(*args, **kwargs)


def _deepcopy(tensor: Tensor, memo: dict[Any, Any]) -> Tensor:
    _use(tensor)  # a parameter's own method would copy the watching class
    return copy.deepcopy(tensor, memo)


def _detach(tensor: Tensor) -> Tensor:
    _use(tensor)
    # Parameter() has taken the watched tensor for a subclass, whose `detach` must keep the class.
    is_wrapped = sys._getframe(1).f_code is torch.nn.Parameter.__new__.__code__
    return tensor.detach().as_subclass(type(tensor)) if is_wrapped else tensor.detach()


@functools.cache
def _watching_class(original: type[Tensor]) -> type[Tensor]:
    methods = {
        "__torch_function__": classmethod(_torch_function),
        "__deepcopy__": _deepcopy,
        "detach": _detach,
    }
    return type(original.__name__, (original,), methods)
