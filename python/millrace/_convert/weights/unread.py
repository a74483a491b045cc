"""Weights whose stored form differs from the model's, and which are converted when they are first used.

Conversion writes one weight into a temporary file and maps it. The weight then becomes an ordinary tensor,
and stays the same Python object.
"""

import contextlib
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from ... import _torch
from ..._tensors import mapped
from ..._tensors.indirect import IndirectTensor, adapt_pytorch, swap_contents, with_role_of
from .stored import RawTensor, StoredTensor

# The methods that need no values. Properties need none either, except those that return a view.
_METADATA = {
    *("__len__", "_has_compatible_shallow_copy_type", "dim", "element_size", "get_device", "is_complex"),
    *("is_conj", "is_contiguous", "is_floating_point", "is_inference", "is_neg", "ndimension", "nelement"),
    *("numel", "requires_grad_", "size", "storage_offset", "stride"),
}
_CPU = torch.device("cpu")
_VIEW_PROPERTIES = {"H", "T", "imag", "mH", "mT", "real"}
_CASTS = {"bfloat16", "cpu", "double", "float", "half", "to"}


@contextlib.contextmanager
def _unobserved() -> Iterator[None]:
    with _torch.DisableTorchFunction(), _torch.disable_current_modes(), torch.inference_mode(False):
        yield


class _Values:
    """The memory that a weight and its aliases share, once it is converted."""

    def __init__(self, source: StoredTensor, dtype: torch.dtype) -> None:
        self.source, self.dtype = source, dtype
        self.converted: Tensor | None = None
        self.lock = threading.RLock()
        adapt_pytorch(self)

    def get(self) -> Tensor:
        with self.lock, _unobserved():
            if self.converted is None:
                self.converted = mapped.filled_in_file(self.source.shape, self.dtype, self.source.copy_to)
            return self.converted


class UnreadTensor(IndirectTensor):
    """A CPU tensor without memory. Any function that needs its values turns it into an ordinary one."""

    unread: _Values
    own_attributes, keeps_local_tensor = ("unread",), True

    @classmethod
    def of(cls, source: StoredTensor, dtype: torch.dtype) -> "UnreadTensor":
        return cls._sharing(_Values(source, dtype))

    @classmethod
    def _sharing(cls, values: _Values) -> "UnreadTensor":
        with _unobserved():
            tensor = cls.without_memory(values.source.shape, dtype=values.dtype, device=_CPU)
        tensor.unread = values
        return tensor

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = getattr(func, "__name__", ""), kwargs or {}
        own = args[0] if args and isinstance(args[0], cls) else None
        field = func.__self__.__name__ if name in ("__get__", "__set__") else None
        if own is not None and name == "detach":
            return cls._sharing(own.unread)
        if own is not None and _changes_nothing(own, name, args[1:], kwargs):
            return own
        if name not in _METADATA and (field is None or field in _VIEW_PROPERTIES):
            for each in _torch.tree_leaves((args, kwargs)):
                _convert(each)
        if any(isinstance(each, cls) for each in _torch.tree_leaves((args, kwargs))):
            with _torch.DisableTorchFunction():
                return func(*args, **kwargs)
        return func(*args, **kwargs)

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Sequence[type], args: Any = (), kwargs: Mapping[str, object] | None = None
    ) -> object:
        """Serves C++ callers, and a weight that could not be replaced because a graph refers to it."""
        args, kwargs = _torch.tree_map_only(cls, _values_of, (args, kwargs or {}))
        return func(*args, **kwargs)

    def local_tensor(self) -> Tensor:
        values = self.unread.get()
        _convert(self)
        return values

    def copy_values(self, memo: dict[Any, Any]) -> Tensor:
        if self.unread.converted is None:
            return self.of(self.unread.source, self.dtype)
        return self.unread.get().clone()

    def _assign(self, values: Tensor) -> None:
        if values is not self:
            _become(self, _values_of(values))

    if not TYPE_CHECKING:
        data = property(lambda self: self.local_tensor().data, _assign)


def _changes_nothing(tensor: Tensor, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Whether a call such as ``to("cpu")`` returns the tensor itself."""
    if method not in _CASTS or "memory_format" in kwargs or any(isinstance(each, Tensor) for each in args):
        return False
    probe = torch.empty(0, dtype=tensor.dtype, device="cpu")
    return getattr(probe, method)(*args, **kwargs) is probe


def _values_of(tensor: Tensor) -> Tensor:
    return tensor.unread.get() if isinstance(tensor, UnreadTensor) else tensor


def _convert(tensor: object) -> None:
    if isinstance(tensor, UnreadTensor) and (values := vars(tensor).get("unread")):
        with values.lock, _unobserved():
            is_in_graph = tensor.requires_grad and _torch.use_count(tensor) > 1  # as in a custom Function
            if isinstance(tensor, UnreadTensor) and not is_in_graph:  # another thread may have been first
                _become(tensor, values.get())


def _become(tensor: UnreadTensor, values: Tensor) -> None:
    """Makes the tensor an ordinary alias of ``values``. What C++ still holds of it stays an unread one."""
    with _unobserved():
        gradient = tensor.grad
        swap_contents(tensor, with_role_of(tensor, values.detach()))
        if gradient is not None:
            tensor.grad = gradient


def convert_all(model: torch.nn.Module) -> None:
    """Makes the model's unread weights ordinary ones, for code that reads their memory directly."""
    for parameter in model.parameters():
        _convert(parameter)


def read_once(tensor: Tensor) -> Tensor:
    """Returns a weight's values, which the caller must cast to its dtype. An unread weight stays unread.

    Its values are those of its file if they only need that cast, and otherwise in a temporary file.
    """
    if not isinstance(tensor, UnreadTensor) or tensor.unread.converted is not None:
        return _values_of(tensor).detach()
    source = tensor.unread.source
    if isinstance(source, RawTensor):
        return source.values
    return mapped.filled_in_file(source.shape, tensor.dtype, source.copy_to)
