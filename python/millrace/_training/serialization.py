"""Python state as text for a checkpoint. Reading it makes tensors and plain values, and runs no code."""

import base64
import collections
import io
import pickle
import sys
from collections.abc import Callable, Mapping
from typing import Any, Protocol, TypeGuard

import torch
from torch import Tensor

from .._errors import Error

_TAG = "millrace:type"
_SCALARS = (type(None), bool, int, float, complex, str, torch.dtype, torch.device, torch.Size, bytes)


class Stateful(Protocol):
    state_dict: Callable[[], object]
    load_state_dict: Callable[[object], object]


def encode(packed: object) -> str:
    buffer = io.BytesIO()
    torch.save(packed, buffer)
    return base64.b64encode(buffer.getvalue()).decode()


def decode(text: str, what: str) -> Any:
    try:
        return torch.load(io.BytesIO(base64.b64decode(text)), weights_only=True)
    except (pickle.UnpicklingError, RuntimeError, EOFError, ValueError, LookupError) as error:
        raise Error(f"the checkpoint's {what} is damaged", code="bad-file") from error


class Packer:
    """Copies values into the types that ``decode`` reads.

    With ``tensors``, it puts tensors there and keeps only their keys. ``omitted`` names the types that it
    could not store.
    """

    def __init__(self, tensors: dict[str, Tensor] | None = None) -> None:
        self._tensors = tensors
        self.omitted: set[str] = set()

    def pack(self, value: object) -> object:
        numpy = sys.modules.get("numpy")
        if type(value) in _SCALARS:
            return value
        if isinstance(value, Tensor):
            if self._tensors is None or value.dtype not in (torch.float32, torch.float64) or value.is_sparse:
                return value.detach().clone()
            key = str(len(self._tensors))
            self._tensors[key] = value.detach().contiguous()
            return {_TAG: "tensor", "key": key}
        if numpy and isinstance(value, numpy.ndarray | numpy.generic) and value.dtype.kind in "biufU":
            return {_TAG: "array", "items": value.tolist(), "dtype": value.dtype.str}
        if isinstance(value, collections.deque):
            return {_TAG: "deque", "items": self.pack(list(value)), "limit": value.maxlen}
        if isinstance(value, Mapping) and all(map(_is_key, value)):
            items = {key: self.pack(item) for key, item in value.items()}
            return collections.Counter(items) if isinstance(value, collections.Counter) else items
        if type(value) is list or type(value) is tuple or (type(value) is set and all(map(_is_key, value))):
            return type(value)(map(self.pack, value))
        if has_state(value) and not isinstance(value, torch.optim.Optimizer):
            return {_TAG: "stateful", "state": self.pack(value.state_dict())}
        self.omitted.add(type(value).__name__)
        return {_TAG: "omitted"}


def pack(value: object) -> object:
    return Packer().pack(value)


def unpack(packed: Any, current: Any = None, tensors: Mapping[str, Tensor] | None = None) -> Any:
    """The inverse of ``pack``. Objects, such as functions, come from the same place in ``current``."""
    if type(packed) in (list, tuple):
        known = dict(enumerate(current)) if isinstance(current, list | tuple) else {}
        return type(packed)(unpack(item, known.get(index), tensors) for index, item in enumerate(packed))
    if type(packed) is not dict:
        return packed.clone() if isinstance(packed, Tensor) else packed
    match packed.get(_TAG):
        case "tensor":
            return (tensors or {})[packed["key"]].clone()
        case "array":
            import numpy

            array = numpy.array(packed["items"], packed["dtype"])
            return array if array.ndim else array[()]
        case "deque":
            return collections.deque(unpack(packed["items"], None, tensors), packed["limit"])
        case "stateful" if has_state(current):
            current.load_state_dict(unpack(packed["state"], current.state_dict(), tensors))
            return current
        case "stateful" | "omitted":
            return current
    entries = current if isinstance(current, Mapping) else {}
    return {key: unpack(item, entries.get(key), tensors) for key, item in packed.items()}


def equal(one: object, other: object) -> bool:
    """Compares packed values."""
    if isinstance(one, Tensor) or isinstance(other, Tensor):
        return type(one) is type(other) and torch.equal(one, other)  # type: ignore[arg-type]
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(equal(item, other[key]) for key, item in one.items())
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(equal, one, other))
    return bool(one == other or (one != one and other != other))


def has_state(value: object) -> TypeGuard[Stateful]:
    if isinstance(value, torch.nn.Module | type):
        return False
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def _is_key(value: object) -> bool:
    return all(map(_is_key, value)) if type(value) is tuple else type(value) in _SCALARS
