"""Finds what decides the order and the augmentation of the user's data."""

import contextlib
import functools
import random
import sys
import types
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from ... import _torch
from ..._convert.module.state import state_access
from ..serialization import Packer, Stateful, equal, has_state, pack, unpack

_MAX_OBJECTS = 4096
_MAX_ITEMS = 64  # a longer list or dict holds samples
_MAX_PERMUTATION = 2**20  # it must fit into a checkpoint's manifest
_METHODS = ("__iter__", "__getitem__", "__getitems__", "__call__")
_LEAVES = (Tensor, str, bytes, int, float, type, types.ModuleType, type(None))


class DataGenerators:
    """The global random generators, and those that the data's objects and functions refer to."""

    def __init__(self, *roots: object) -> None:
        self._found: dict[str, object] = {"torch": torch.default_generator, "python": random}
        kinds: tuple[type, ...] = (torch.Generator, random.Random)
        if numpy := sys.modules.get("numpy"):
            self._found["numpy"] = numpy.random
            kinds += (numpy.random.Generator, numpy.random.RandomState)
        for path, value in _reachable(roots):
            if isinstance(value, kinds) and not isinstance(value, random.SystemRandom):
                self._found[path] = value

    def path_of(self, generator: object) -> str:
        return next((path for path, each in self._found.items() if each is generator), "")

    def get(self) -> dict[str, object]:
        return {path: state_access(each)[0]() for path, each in self._found.items()}

    def set(self, states: Mapping[str, object]) -> None:
        for path in self._found.keys() & states.keys():
            state_access(self._found[path])[1](states[path])

    def seed(self, seed: int) -> None:
        generators: Iterable[Any] = self._found.values()
        for each in generators:
            if isinstance(each, torch.Generator):
                each.manual_seed(seed)
            elif hasattr(each, "seed"):
                each.seed(seed)
            else:
                each.bit_generator.state = type(each.bit_generator)(seed).state

    @contextlib.contextmanager
    def restoring(self) -> Iterator[None]:
        before = self.get()
        try:
            yield
        finally:
            self.set(before)


class Samplers:
    """The state that samplers and streams carry from one epoch to the next.

    That is their ``state_dict``, or else the counters and permutations among their attributes.
    """

    def __init__(self, data: object) -> None:
        self._parts = [part for part in parts_of(data) if _iterates(part) and not _starts_afresh(part)]
        self._first = list(map(_counters, self._parts))

    def get(self) -> list[dict[str, object]]:
        return list(map(_carried_state, self._parts))

    def without_settings(self, states: list[dict[str, object]]) -> list[dict[str, object]]:
        """Leaves out the attributes that iterating has not changed, so a resumed script may set them."""
        return [
            {
                name: value
                for name, value in state.items()
                if name == "state_dict" or _moved(value, first.get(name)) or _moved(value, now.get(name))
            }
            for state, first, now in zip(states, self._first, self.get(), strict=True)
        ]

    def set(self, states: list[dict[str, object]]) -> None:
        for part, state in zip(self._parts, states, strict=False):
            for name, value in state.items():
                if name == "state_dict":
                    unpack(value, part)
                elif name in getattr(part, "__dict__", ()):
                    setattr(part, name, unpack(value))


def parts_of(data: object) -> list[object]:
    """The data, and a loader's data set and samplers."""
    parts = [data, *(getattr(data, name, None) for name in ("dataset", "sampler", "batch_sampler"))]
    parts.append(getattr(parts[-1], "sampler", None))
    return list({id(part): part for part in parts if part is not None}.values())


def announce_epoch(data: object, epoch: int) -> None:
    for part in parts_of(data):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


def resumable_stream(data: object) -> Stateful | None:
    """The object whose ``state_dict`` holds the position within an epoch, or None."""
    if any(type(value).__name__ == "BufferShuffledExamplesIterable" for _, value in _reachable([data])):
        return None  # Hugging Face's state omits the samples in this buffer
    candidates = [data]
    if isinstance(data, DataLoader) and data.num_workers == 0:  # workers read copies of the data set
        candidates.append(data.dataset)
    return next((each for each in candidates if _iterates(each) and has_state(each)), None)


def _iterates(part: object) -> bool:
    return isinstance(part, IterableDataset) or not hasattr(part, "__getitem__")


def _starts_afresh(part: object) -> bool:
    return isinstance(part, DataLoader) or type(part).__module__.startswith("datasets.")


def _carried_state(part: object) -> dict[str, object]:
    if has_state(part):
        with contextlib.suppress(AttributeError):  # it may have no state before it is first read
            state = (packer := Packer()).pack(part)
            if not packer.omitted:
                return {"state_dict": state}
    return _counters(part)


def _counters(part: object) -> dict[str, object]:
    attributes = getattr(part, "__dict__", {}).items()
    return {name: pack(value) for name, value in attributes if type(value) is int or _holds_indices(value)}


def _holds_indices(value: Any) -> bool:
    if type(value) is list:
        return len(value) <= _MAX_PERMUTATION and all(type(item) in (int, str) for item in value)
    is_vector = getattr(value, "ndim", 0) == 1 and len(value) <= _MAX_PERMUTATION
    return is_vector and str(getattr(value, "dtype", "")).endswith("int64")


def _moved(value: object, other: object) -> bool:
    if isinstance(value, list) and isinstance(other, list):
        return len(value) == len(other) and value != other
    return not equal(value, other)


def _reachable(roots: Iterable[object]) -> Iterator[tuple[str, object]]:
    """Yields the objects that the roots refer to, with their paths, the nearest first."""
    queue = deque((str(index), root) for index, root in enumerate(roots))
    seen: dict[int, object] = {}
    while queue and len(seen) < _MAX_OBJECTS:
        path, value = queue.popleft()
        if id(value) not in seen and not isinstance(value, _LEAVES):
            seen[id(value)] = value
            yield path, value
            queue.extend((f"{path}.{name}", item) for name, item in _references(value))


def _references(value: object) -> Iterator[tuple[object, object]]:
    if isinstance(value, list | tuple | dict):
        if len(value) <= _MAX_ITEMS:
            yield from value.items() if isinstance(value, dict) else enumerate(value)
    elif isinstance(value, types.FunctionType):
        if not (value.__module__ or "").startswith(("torch.", "datasets.", "millrace.")):
            yield from ((name, value.__globals__.get(name)) for name in value.__code__.co_names)
            for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
                with contextlib.suppress(ValueError):  # not assigned yet
                    yield name, cell.cell_contents
    elif isinstance(value, types.MethodType):
        yield from enumerate((value.__self__, value.__func__))
    elif isinstance(value, functools.partial):
        yield from enumerate((value.func, value.args, value.keywords))
    elif not type(value).__module__.startswith("millrace."):
        yield from (
            item for item in getattr(value, "__dict__", {}).items() if item[0] != _torch.LOADER_ITERATOR
        )
        yield from ((name, getattr(type(value), name, None)) for name in _METHODS)
