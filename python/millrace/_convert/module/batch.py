"""Takes a batch apart, and calls a model and its loss with one."""

import copy
from collections import UserDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence

from ..._errors import invalid
from ..._formats.node_data import reject_graphs
from ..rejection import unsupported
from .signatures import parameters_of

_TARGET_KEYS = {"labels", "start_positions", "end_positions", "next_sentence_label"}  # of Transformers


class Loss(Protocol):
    def __call__(self, output: Any, target: Any, /) -> Tensor: ...


@dataclass(frozen=True)
class _Place:
    name: str


@dataclass(frozen=True)
class _Integer:
    index: int
    value: int


class Signature:
    """The example batch with a name in place of each tensor. ``names`` is the manifest's order."""

    def __init__(self, model: torch.nn.Module, batch: object, has_target: bool) -> None:
        self._has_target = has_target
        self._order = [getattr(model, "main_input_name", ""), *parameters_of(model.forward)]
        self.names: list[str] = []
        self.integers: list[int] = []
        self.unread: set[int] = set()  # the indices of the integers that may change; tracing removes some
        reject_graphs(batch)
        inputs, target = split_batch(batch, self._has_target)
        if isinstance(inputs, tuple | list):
            reject_graphs(dict(zip(self._order[1:], inputs, strict=False)))
        self._inputs = self._describe(inputs, "" if isinstance(inputs, Mapping) else "input")
        count = len(self.names)
        self._target = self._describe(target, "target")
        targets = self.names[count : count + 1] or [name for name in self.names[1:] if name == "labels"]
        if count == 0:
            raise invalid("the batch holds no input tensor")
        self.names = list(dict.fromkeys([self.names[0], *targets, *self.names]))

    def flatten(self, batch: object) -> list[Tensor]:
        found: dict[str, Tensor] = {}
        inputs, target = split_batch(batch, self._has_target)
        _collect(self._inputs, inputs, "the inputs", found, self.unread)
        _collect(self._target, target, "the target", found, self.unread)
        return [found[name] for name in self.names]

    def call(self, model: torch.nn.Module, tensors: Sequence[Tensor], integers: Sequence[int] = ()) -> object:
        return call_model(model, self._fill(self._inputs, tensors, integers or self.integers))

    def loss(
        self, output: object, loss: Loss | None, tensors: Sequence[Tensor], integers: Sequence[int] = ()
    ) -> Tensor:
        return loss_of(output, loss, self._fill(self._target, tensors, integers or self.integers))

    def _describe(self, part: object, name: str) -> object:
        if isinstance(part, Tensor):
            if part.is_meta or part.layout != torch.strided or part.is_nested:
                raise invalid(f"'{name}' in the batch must be a dense tensor on the CPU or a GPU")
            while name in self.names:
                name += "_"
            self.names.append(name)
            return _Place(name)
        if isinstance(part, Mapping):
            keys = [key for key in self._order if key in part] + sorted(part, key=str)
            keys = sorted(dict.fromkeys(keys), key=lambda key: key == "labels")
            return {key: self._describe(part[key], f"{name}.{key}".lstrip(".")) for key in keys}
        if isinstance(part, tuple | list):
            return _like(part, [self._describe(item, f"{name}.{index}") for index, item in enumerate(part)])
        if type(part) is int:
            self.unread.add(len(self.integers))
            self.integers.append(part)
            return _Integer(len(self.integers) - 1, part)
        if part is None or isinstance(part, bool | int | float | str):
            return part
        raise invalid(f"'{name}' in the batch is {_kind(part)}; convert it to a tensor")

    def _fill(self, part: object, tensors: Sequence[Tensor], integers: Sequence[int]) -> object:
        if isinstance(part, _Integer):
            return integers[part.index]
        if isinstance(part, dict):
            return {key: self._fill(item, tensors, integers) for key, item in part.items()}
        if isinstance(part, tuple | list):
            return _like(part, [self._fill(item, tensors, integers) for item in part])
        return tensors[self.names.index(part.name)] if isinstance(part, _Place) else part


def split_batch(batch: object, has_target: bool) -> tuple[object, object]:
    """Returns the inputs and the target."""
    if not has_target:
        return batch, None
    if not isinstance(batch, tuple | list) or len(batch) != 2:
        raise invalid(f"with a loss function, a batch is (inputs, target); this is {_kind(batch)}")
    return batch[0], batch[1]


def call_model(model: torch.nn.Module, inputs: Any) -> object:
    if isinstance(inputs, Mapping):
        return model(**inputs)
    is_sequence = isinstance(inputs, tuple | list) and not isinstance(inputs, PackedSequence)
    return model(*inputs) if is_sequence else model(inputs)


def loss_of(output: Any, loss: Loss | None, target: Any) -> Tensor:
    if loss is not None:
        output = loss(output, target)
    elif hasattr(output, "loss"):
        output = output.loss
    elif isinstance(output, Mapping):
        output = output.get("loss")
    elif isinstance(output, tuple | list) and output:
        output = output[0]
    is_scalar = isinstance(output, Tensor) and all(str(size) == "1" for size in output.shape)
    if is_scalar and output.is_floating_point():
        return output.reshape(())  # type: ignore[no-any-return]
    if loss is not None:
        raise unsupported("loss", "it does not return one floating-point number", "reduce it to a mean")
    raise unsupported("", "it returns no scalar loss", "put the labels into the batch, or pass loss=")


def count_samples(inputs: object, target: object) -> int:
    """Counts the rows of a target tensor, or else the rows, items or graphs of the first input."""
    arguments = list(inputs.values()) if isinstance(inputs, Mapping) else inputs
    for part in [target] * isinstance(target, Tensor) + list(
        arguments if isinstance(arguments, tuple | list) else [inputs]
    ):
        if isinstance(part, Tensor):
            count = part.size(0) if part.dim() else 0
        else:
            count = len(part) if isinstance(part, tuple | list) else getattr(part, "num_graphs", 1)
        if count:
            return count
    return 0


def mapping_like(original: Mapping[Any, Any], items: dict[Any, Any]) -> Mapping[Any, Any]:
    """Puts the items into the original's class if possible: the model may read them as attributes."""
    if type(original) is dict or not isinstance(original, dict | UserDict):
        return items
    try:
        result = copy.copy(original)
        for key, item in items.items():
            result[key] = item
    except (TypeError, KeyError, RecursionError):  # it is read-only, or its __getattr__ breaks copying
        return items
    return result


def copy_batch(part: object) -> Any:
    """Copies a batch with its tensors, because a data set may refill them while the batch is in use."""
    if isinstance(part, Tensor):
        return part.detach().clone().requires_grad_(part.requires_grad)
    if isinstance(part, Mapping):
        return mapping_like(part, {key: copy_batch(item) for key, item in part.items()})
    return _like(part, list(map(copy_batch, part))) if isinstance(part, tuple | list) else part


def without_targets(batch: Any, loss: Loss | None) -> Any:
    """Returns the part of a training batch that prediction needs."""
    if loss is not None:
        return batch[0]
    if isinstance(batch, Mapping):
        return {key: value for key, value in batch.items() if key not in _TARGET_KEYS}
    return batch


def _like(sequence: Any, items: list[Any]) -> Any:
    return type(sequence)(*items) if hasattr(sequence, "_fields") else type(sequence)(items)


def _kind(part: object) -> str:
    if isinstance(part, Tensor | _Place):
        return "a tensor"
    if isinstance(part, Mapping):
        return f"a dict with the keys {sorted(part, key=str)}"
    if isinstance(part, tuple | list):
        return f"a sequence of {len(part)}"
    plain = part is None or isinstance(part, bool | int | float | str)
    return repr(part) if plain else f"of type {type(part).__name__}"


def _collect(expected: object, part: object, place: str, found: dict[str, Tensor], unread: set[int]) -> None:
    if isinstance(expected, _Integer):
        expected = part if type(part) is int and expected.index in unread else expected.value
    if isinstance(expected, _Place) and isinstance(part, Tensor):
        found[expected.name] = part
    elif isinstance(expected, dict) and isinstance(part, Mapping) and expected.keys() == set(part):
        for key, item in expected.items():
            _collect(item, part[key], f"{place}[{key!r}]", found, unread)
    elif isinstance(expected, tuple | list) and isinstance(part, tuple | list) and len(part) == len(expected):
        for index, item in enumerate(expected):
            _collect(item, part[index], f"{place}[{index}]", found, unread)
    elif type(part) is not type(expected) or isinstance(part, dict | tuple | list) or part != expected:
        raise invalid(f"{place}: expected {_kind(expected)}, as in earlier batches, but got {_kind(part)}")
