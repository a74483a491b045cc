"""Splits the arguments of a call into tensors and a comparable description of everything else."""

import dataclasses
import enum
import inspect
import numbers
import sys
from collections import UserDict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, NoReturn, TypeVar

import torch
from torch import Tensor

from ..module.elsewhere import plain_type
from ..module.layouts import layout_of
from ..rejection import unsupported

Form = tuple[object, ...]
"""A type, followed by a constant, an index, a tensor's properties, or keys and the forms of their values."""

CONSTANTS = (
    type(None),
    numbers.Number,
    str,
    bytes,
    enum.Enum,
    slice,
    torch.dtype,
    torch.device,
    torch.Size,
)


_T = TypeVar("_T")


class StandIn(Tensor):
    """A tensor whose values are computed before anything reads them. Operators on it give plain tensors."""


class BatchDim(NamedTuple):
    """Where a tensor has its samples, each with so many consecutive ``rows``. Graphs have them first."""

    dim: int
    rows: int = 1

    def to_graph(self, tensor: Tensor) -> Tensor:
        tensor = tensor.movedim(self.dim, 0) if self.dim else tensor
        return torch.unflatten(tensor, 0, (-1, self.rows)) if self.rows > 1 else tensor

    def from_graph(self, tensor: Tensor) -> Tensor:
        tensor = tensor.flatten(0, 1) if self.rows > 1 else tensor
        return tensor.movedim(0, self.dim).contiguous() if self.dim else tensor

    def shape_in_graph(self, shape: Sequence[int]) -> list[int] | None:
        samples, rest = divmod(shape[self.dim], self.rows)
        rows = [self.rows] if self.rows > 1 else []
        return None if rest else [samples, *rows, *shape[: self.dim], *shape[self.dim + 1 :]]


def graph_inputs(tensors: Sequence[Tensor], batch_dims: Sequence[BatchDim | None]) -> list[Tensor]:
    """Returns views with the samples in dimension 0, after a tensor that only tells their number."""
    pairs = list(zip(tensors, batch_dims, strict=True))
    samples = next((tensor.shape[at.dim] // at.rows for tensor, at in pairs if at), 1)
    counter = torch.zeros(samples, dtype=torch.int64, device="cpu")
    return [counter, *(at.to_graph(tensor) if at else tensor for tensor, at in pairs)]


class _Texts:
    """Stands for a text per sample, such as file names, which a batch may hold if the model ignores them."""

    def _reject(self, *args: object) -> NoReturn:
        raise unsupported("", "it uses a list of texts in its batch", "pass them as numbers in a tensor")

    __getitem__ = __len__ = __contains__ = __reduce_ex__ = _reject


_TEXTS = _Texts()


def _is_texts(part: object) -> bool:
    return (
        isinstance(part, list | tuple)
        and type(part) in (list, tuple)
        and all(isinstance(item, str) for item in part)
    )


def is_object(part: object) -> bool:
    """Returns whether all of its state is in its ``__dict__``."""
    if callable(part) or isinstance(part, Tensor) or not hasattr(part, "__dict__"):
        return False
    return all(
        not vars(base).get("__slots__")
        and base.__basicsize__ <= _Texts.__basicsize__
        and (base.__module__ in ("abc", "typing") or base.__module__ not in sys.stdlib_module_names)
        for base in type(part).__mro__[:-1]
    )


def _number(part: _T, known: list[_T]) -> int:
    index = next((index for index, other in enumerate(known) if other is part), len(known))
    known[index : index + 1] = [part]
    return index


def flatten(
    part: Any, tensors: list[Tensor], objects: list[object] | None = None, integers: list[int] | None = None
) -> Form:
    """Describes ``part``, and appends its tensors, objects and integers. Raises for what no guard follows."""
    kind = type(part)
    if isinstance(part, Tensor):
        if not is_plain(part) or part.numel() == 0:
            raise unsupported(
                "", "an argument is empty, or is no dense tensor on the CPU or a GPU", "pass such tensors"
            )
        for name in vars(part):
            if not name.startswith("_") and name not in inspect.get_annotations(kind):
                raise unsupported(
                    "", f"a tensor among its arguments has the attribute '{name}'", "pass that itself"
                )
        index = _number(part, tensors)
        # Code treats a size of 1 specially, as squeeze() and broadcasting do.
        ones = tuple([size == 1 for size in part.shape])
        return Tensor, index, part.dtype, part.requires_grad, ones, layout_of(part)
    if kind is int and integers is not None:
        integers.append(part)
        return numbers.Integral, len(integers) - 1
    if isinstance(part, CONSTANTS) or part is _TEXTS:
        return kind, part
    if kind in (tuple, list) or (isinstance(part, tuple) and hasattr(part, "_fields")):
        return kind, None, tuple(flatten(item, tensors, objects, integers) for item in part)
    if isinstance(part, dict | UserDict) and not hasattr(part, "default_factory"):
        counts = {item.shape[:1] for item in part.values() if isinstance(item, Tensor) and not item.is_nested}
        items = [_TEXTS if _is_texts(item) and (len(item),) in counts else item for item in part.values()]
        return kind, tuple(part), tuple(flatten(item, tensors, objects, integers) for item in items)
    if dataclasses.is_dataclass(kind) and hasattr(part, "__dict__"):
        return (
            kind,
            tuple(vars(part)),
            tuple(flatten(item, tensors, objects, integers) for item in vars(part).values()),
        )
    if objects is not None and is_object(part):
        return object, _number(part, objects), kind
    raise unsupported("", f"an argument is a {kind.__name__}", "pass tensors, in tuples, lists or dicts")


def flatten_call(
    given: Sequence[object],
    carried: object,
    tensors: list[Tensor],
    objects: list[object],
    integers: list[int],
) -> Form:
    """Describes positional and keyword arguments with ``carried`` attributes, whose integers are fixed."""
    parts = [flatten(part, tensors, objects, integers) for part in given]
    return tuple, None, (*parts, flatten(carried, tensors, objects))


def unflatten(
    form: tuple[Any, ...], tensors: Sequence[Tensor], objects: Sequence[object], integers: Sequence[int]
) -> Any:
    if form[0] is numbers.Integral:
        return integers[form[1]]
    if form[0] is object:
        return objects[form[1]]
    if form[0] is Tensor:
        return tensors[form[1]]
    if len(form) == 2:
        return form[1]
    kind, keys, forms = form
    items = [unflatten(item, tensors, objects, integers) for item in forms]
    if keys is None:
        return kind(*items) if hasattr(kind, "_fields") else kind(items)
    named = dict(zip(keys, items, strict=True))
    if issubclass(kind, dict | UserDict):
        return kind(named)
    result = kind.__new__(kind)
    vars(result).update(named)
    return result


def is_plain(tensor: Tensor) -> bool:
    is_dense = not tensor.is_meta and tensor.layout == torch.strided and not tensor.is_nested
    return is_dense and (plain_type(tensor) in (Tensor, torch.nn.Parameter) or isinstance(tensor, StandIn))


def identities(part: object, of_tensor: Callable[[Tensor], object]) -> object:
    """Collects the identities of everything in ``part``, to notice that the model has changed it."""
    if isinstance(part, Tensor):
        return of_tensor(part)
    if isinstance(part, dict | UserDict):
        return {key: identities(item, of_tensor) for key, item in part.items()}
    if isinstance(part, tuple | list) and not isinstance(part, torch.Size):
        return [identities(item, of_tensor) for item in part]
    return identities(vars(part), of_tensor) if dataclasses.is_dataclass(part) else id(part)
