"""Notices when the user changes a number or a tensor that a conversion has captured."""

import dis
import functools
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from .batch import Loss

_Readers = Iterator[tuple[str, Callable[[], Any]]]


class CapturedValues:
    """The attributes of the model and the loss, and the outer variables that those two read."""

    def __init__(self, model: torch.nn.Module, loss: Loss | None) -> None:
        readers = [*_attributes(model, "model"), *_variables(model.forward), *_variables(loss)]
        if isinstance(loss, torch.nn.Module):
            readers += [*_attributes(loss, "loss"), *_variables(loss.forward)]
        self._values = [
            (name, read, value, _version(value))
            for name, read in readers
            if isinstance(value := read(), int | float | Tensor)
        ]

    def warn_if_changed(self) -> None:
        """Warns once. It is no error, because the forward pass may not depend on the value."""
        for name, read, value, version in self._values:
            now = read()
            is_equal = isinstance(now, int | float) and not isinstance(value, Tensor) and now == value
            if not is_equal and (now is not value or _version(now) != version):
                self._values = []
                warnings.warn(
                    f"{name} changed after the model was converted, and training may keep using the old "
                    "value; pass a value that changes as a tensor in the batch, or create another trainer",
                    stacklevel=4,
                )
                return


def _version(value: Any) -> int:
    """PyTorch counts the writes into a tensor."""
    return value._version if isinstance(value, Tensor) and not value.is_inference() else 0


def _attributes(root: torch.nn.Module, prefix: str) -> _Readers:
    for path, module in root.named_modules(prefix=prefix):
        for holder in (vars(module), module._parameters, module._buffers):
            for name in holder:
                if name != "training":
                    yield f"{path}.{name}", functools.partial(holder.get, name)


def _variables(function: Any) -> _Readers:
    if not hasattr(function, "__code__"):
        return
    for instruction in dis.get_instructions(function.__code__):
        if instruction.opname == "LOAD_GLOBAL":
            name = instruction.argval
            yield f"the variable '{name}'", functools.partial(function.__globals__.get, name)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        yield f"the variable '{name}'", functools.partial(_contents, cell)


def _contents(cell: Any) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # not assigned yet, or deleted
        return None
