"""Columns of a data set that are not tensors: text, and lists of numbers such as a tokenizer's."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from inspect import Parameter
from typing import Any, NoReturn, TypeGuard, TypeVar

import torch
from torch import Tensor
from torch.utils.data import default_collate

from ..._convert.module.batch import mapping_like
from ..._convert.module.signatures import parameters_of
from ..._convert.module.state import uncompiled
from ..._errors import Error, invalid

_T = TypeVar("_T")


@dataclass
class NumberLists:
    rows: Sequence[object]


class _Unread(str):
    """Takes the place of a text column, and fails the conversion of a model that reads it."""

    def _read(self, *arguments: object) -> NoReturn:
        raise TypeError("a converted model cannot read text; tokenize the column first, and remove it")

    __iter__ = __getitem__ = __len__ = __contains__ = _read


def collate(samples: Sequence[Any], nested: bool = False) -> object:
    """Collates like ``default_collate``, but leaves text and lists of numbers to ``Columns``."""
    first = samples[0]
    if nested and _is_text(samples):
        return list(samples)
    if nested and type(first) is list and _holds_numbers(first):
        return NumberLists(samples)
    if isinstance(first, Mapping):
        return {key: collate([sample[key] for sample in samples], True) for key in first}
    if _is_plain_sequence(first) and all(len(sample) == len(first) for sample in samples):
        return [collate(column, True) for column in zip(*samples, strict=True)]
    return default_collate(list(samples))


class Columns:
    """Turns lists of numbers into tensors and hides text, unless the model needs them as they are."""

    def __init__(self, model: torch.nn.Module, hides_text: bool = True) -> None:
        self._hides_text = hides_text
        parameters = parameters_of(uncompiled(model).forward)
        takes_any = any(each.kind is Parameter.VAR_KEYWORD for each in parameters.values())
        self._keywords = None if takes_any else set(parameters)
        named = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
        self._required = {name for name, p in parameters.items() if p.default is p.empty and p.kind in named}
        self._dtype = next((p.dtype for p in model.parameters() if p.is_floating_point()), torch.float32)
        self._adapts = True
        self._has_adapted = False

    def convert(self, batch: object, convert: Callable[[object], _T]) -> _T:
        """Calls ``convert`` on the first batch, and decides how later ones are adapted."""
        adapted = self.adapt(batch)
        try:
            return convert(adapted)
        except Error as error:
            error.message += next(_transposed_columns(adapted), "")
            if not self._has_adapted:
                raise
            self._adapts = False
            try:
                return convert(self.adapt(batch))
            except Error:
                self._adapts = True
                raise error from error.__cause__

    def adapt(self, batch: object) -> object:
        if isinstance(batch, Mapping):
            batch = self._accepted(batch)
        elif _is_plain_sequence(batch) and batch and isinstance(batch[0], Mapping):
            batch = type(batch)([self._accepted(batch[0]), *batch[1:]])
        return self._adapt(batch, "a column")

    def suffice(self, inputs: object) -> bool:
        """Whether the model requires no further keyword argument."""
        return not isinstance(inputs, Mapping) or self._required <= inputs.keys()

    def _accepted(self, inputs: Mapping[str, object]) -> Mapping[str, object]:
        if self._keywords is None or not self._adapts:
            return inputs
        kept = {key: value for key, value in inputs.items() if key in self._keywords or not _is_text(value)}
        return inputs if len(kept) == len(inputs) else kept

    def _adapt(self, part: object, name: str) -> object:
        if isinstance(part, NumberLists):
            self._has_adapted = True
            return self._tensor(part.rows, name) if self._adapts else default_collate(list(part.rows))
        if self._adapts and self._hides_text and _is_text(part):
            self._has_adapted = True
            return _Unread("text")
        if isinstance(part, Mapping):
            items = {key: self._adapt(item, f"the column '{key}'") for key, item in part.items()}
            return items if self._hides_text else mapping_like(part, items)
        if _is_plain_sequence(part):
            return type(part)(self._adapt(item, name) for item in part)
        return part

    def _tensor(self, rows: Sequence[object], name: str) -> Tensor:
        try:
            tensor = torch.tensor(rows)
        except (ValueError, TypeError, RuntimeError) as error:
            raise invalid(
                f"{name} holds lists that form no tensor ({error}); pass a collate_fn that pads them, such "
                "as DataCollatorWithPadding"
            ) from None
        return torch.tensor(rows, dtype=self._dtype) if tensor.is_floating_point() else tensor


def _is_plain_sequence(value: object) -> TypeGuard[list[object] | tuple[object, ...]]:
    return type(value) in (list, tuple)


def _is_text(column: object) -> bool:
    """Whether it is a list of strings, which may be nested or missing."""
    if not _is_plain_sequence(column) or not column:
        return False
    return all(item is None or isinstance(item, str) or _is_text(item) for item in column)


def _holds_numbers(items: object) -> bool:
    if _is_plain_sequence(items):
        return all(map(_holds_numbers, items))
    return isinstance(items, int | float)


def _transposed_columns(batch: object) -> Iterator[str]:
    inputs = batch[0] if isinstance(batch, list | tuple) and batch else batch
    for key, value in inputs.items() if isinstance(inputs, Mapping) else ():
        if isinstance(value, list):
            yield (
                f" ('{key}' is a list; if the model expects a tensor, use dataset.with_format('torch') or "
                "a collate_fn)"
            )
