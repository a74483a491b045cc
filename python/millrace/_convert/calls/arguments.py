"""The arguments of a call as tensors, and a comparable description of everything else."""

import dataclasses
import enum
from collections import UserDict
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from ..rejection import unsupported

Form = tuple[Any, ...]
"""A type, followed by a constant, by a tensor's properties, or by keys and the forms of their values."""

_CONSTANTS = (
    type(None),
    bool,
    int,
    float,
    str,
    bytes,
    enum.Enum,
    slice,
    torch.dtype,
    torch.device,
    torch.Size,
)


def flatten(part: Any, tensors: list[Tensor]) -> Form:
    """Appends to ``tensors``. Raises for an object that the model could use or change unnoticed."""
    kind = type(part)
    if isinstance(part, Tensor):
        if not is_plain(part) or part.numel() == 0:
            raise unsupported(
                "", "an argument is empty, or is no dense tensor on the CPU", "pass such tensors"
            )
        tensors.append(part)
        # Code treats a size of 1 specially, as squeeze() and broadcasting do.
        return Tensor, part.dtype, part.requires_grad, tuple(size == 1 for size in part.shape)
    if isinstance(part, _CONSTANTS):
        return kind, part
    if kind in (tuple, list) or (isinstance(part, tuple) and hasattr(part, "_fields")):
        return kind, None, tuple(flatten(item, tensors) for item in part)
    if isinstance(part, dict | UserDict) and not hasattr(part, "default_factory"):
        return kind, tuple(part), tuple(flatten(item, tensors) for item in part.values())
    if dataclasses.is_dataclass(kind) and hasattr(part, "__dict__"):
        return kind, tuple(vars(part)), tuple(flatten(item, tensors) for item in vars(part).values())
    raise unsupported("", f"an argument is a {kind.__name__}", "pass tensors, in tuples, lists or dicts")


def unflatten(form: Form, tensors: Iterator[Tensor]) -> Any:
    if form[0] is Tensor:
        return next(tensors)
    if len(form) == 2:
        return form[1]
    kind, keys, forms = form
    items = [unflatten(item, tensors) for item in forms]
    if keys is None:
        return kind(*items) if hasattr(kind, "_fields") else kind(items)
    named = dict(zip(keys, items, strict=True))
    if issubclass(kind, dict | UserDict):
        return kind(named)
    result = kind.__new__(kind)
    vars(result).update(named)
    return result


def is_plain(tensor: Tensor) -> bool:
    is_dense = tensor.is_cpu and tensor.layout == torch.strided and not tensor.is_nested
    return is_dense and type(tensor) in (Tensor, torch.nn.Parameter)


def identities(part: Any, of_tensor: Callable[[Tensor], Any]) -> Any:
    """The identities of everything in ``part``, to notice that the model has changed it."""
    if isinstance(part, Tensor):
        return of_tensor(part)
    if isinstance(part, dict | UserDict):
        return {key: identities(item, of_tensor) for key, item in part.items()}
    if isinstance(part, tuple | list) and not isinstance(part, torch.Size):
        return [identities(item, of_tensor) for item in part]
    return identities(vars(part), of_tensor) if dataclasses.is_dataclass(part) else id(part)
