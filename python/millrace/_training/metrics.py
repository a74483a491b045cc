"""The user's metrics, and the best value of one of them."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from .. import _torch
from .._errors import invalid
from .._reports.events import Event

_IGNORED_TARGET = -100
_RESERVED = {"event", "loss", "step", "epoch", "samples", "predictions", "correct"}


class Metrics:
    """Functions of all outputs and targets, or objects with ``reset``, ``update`` and ``compute``."""

    def __init__(self, metrics: Mapping[str, object] | None) -> None:
        if metrics is not None and not hasattr(metrics, "items"):
            raise invalid('metrics must be a dict such as {"f1": function}')
        self._all: dict[str, Any] = dict((metrics or {}).items())
        self._streaming = {name: each for name, each in self._all.items() if hasattr(each, "compute")}
        for name, metric in self._all.items():
            if name in _RESERVED or not isinstance(name, str):
                raise invalid(f"metrics: the name {name!r} is not available; choose another")
            if not callable(metric) and name not in self._streaming:
                raise invalid(f"metrics: '{name}' must be a function of outputs and targets")

    @property
    def names(self) -> list[str]:
        return list(self._all)

    def compute(self, batches: Iterable[tuple[object, object, int]]) -> dict[str, object]:
        """Computes each metric. ``batches`` yields outputs, targets and their number of samples."""
        kept, counts = [], []
        for metric in self._streaming.values():
            metric.reset()
        for output, target, samples in batches:
            counts.append(samples)
            for metric in self._streaming.values():
                metric.update(output, target)
            if len(self._streaming) < len(self._all):
                kept.append((output, _torch.tree_map_only(Tensor, torch.clone, target)))
        whole = _joined_trees(kept, counts) if kept else ()
        return {
            name: _plain(metric.compute() if name in self._streaming else metric(*whole))
            for name, metric in self._all.items()
        }


@dataclass
class Monitor:
    """Follows one metric over the evaluations of ``fit``."""

    key: str = "loss"
    mode: str = "min"
    best: dict[str, Any] | None = None
    keeps: bool = False  # whether the best checkpoint is kept
    since_best: int = 0  # evaluations since the best one
    step: int = 0  # of the last evaluation
    is_active: bool = False  # a call of fit with test data has not ended

    def follow(self, key: str, mode: str, keeps: bool) -> None:
        self.is_active = True
        if (key, mode) != (self.key, self.mode) or (keeps and not self.keeps):
            self.key, self.mode, self.best, self.since_best = key, mode, None, 0
        self.keeps = keeps

    def observe(self, event: Event) -> bool:
        """Whether this evaluation is the best so far."""
        value = event[self.key]
        if not isinstance(value, int | float):
            raise invalid(f"monitor: the metric '{self.key}' must be one number")
        sign = 1 if self.mode == "min" else -1
        is_best = sign * value < (math.inf if self.best is None else sign * self.best[self.key])
        self.best, self.since_best = (dict(event), 0) if is_best else (self.best, self.since_best + 1)
        self.step = event.step
        return is_best


def _joined_trees(trees: Sequence[object], counts: list[int]) -> Any:
    """Joins batches of one structure. Lists with an item per sample, as from a detector, are chained."""

    def join(*parts: Any) -> object:
        if type(parts[0]) is not list:
            return _joined(parts) if isinstance(parts[0], Tensor) else parts[0]
        are_columns = all(getattr(item, "shape", ())[:1] == (len(part),) for part in parts for item in part)
        if list(map(len, parts)) == counts and not are_columns:
            return [item for part in parts for item in part]
        return [_joined_trees(items, counts) for items in zip(*parts, strict=True)]

    return _torch.tree_map(join, *trees, is_leaf=lambda part: type(part) is list)


def _joined(parts: Sequence[Tensor]) -> Tensor:
    """Concatenates batches, and pads them to the longest."""
    first = parts[0]
    if first.dim() == 0:
        return torch.stack(list(parts))
    sizes = [max(part.shape[dim] for part in parts) for dim in range(1, first.dim())]
    fill = _IGNORED_TARGET if first.dtype in (torch.int32, torch.int64) else 0
    whole = first.new_full((sum(map(len, parts)), *sizes), fill)
    for rows, part in zip(whole.split_with_sizes(list(map(len, parts))), parts, strict=True):
        rows[tuple(map(slice, part.shape))] = part
    return whole


def _plain(value: object) -> object:
    return value.tolist() if hasattr(value, "tolist") else value
