"""Lets each process of a launcher read its own indices of the order that process 0 would read alone."""

import contextlib
import itertools
import random
import sys
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import TypeVar

import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler, default_collate

from ... import _torch
from ..serialization import equal, pack
from .columns import collate
from .data import Batches, loader_like
from .data_sources import DataGenerators, Samplers, announce_epoch
from .position import batch_digest

_T = TypeVar("_T")
_COMPARED_SAMPLES = 8
_STACKING = ("default_data_collator", "torch_default_data_collator", "DefaultDataCollator")  # of Transformers


@dataclass(frozen=True)
class Order:
    """What process 0 decides for the rest of an epoch."""

    epoch: int
    first: int  # the number of the first batch to read
    processes: int
    seed: int  # of random augmentation
    shuffle: str  # the state of a loader's generator, in hexadecimal


class IndexedReader:
    """Reads a part of every batch if ``divides``. Otherwise the processes read whole batches in turn."""

    def __init__(self, batches: Batches, divides: bool) -> None:
        self._batches, self._divides = batches, divides
        self._loader = batches.data if isinstance(batches.data, DataLoader) else None

    def _has_independent_parts(self) -> bool:
        is_plain = self._batches.seeks if self._loader is None else _has_plain_order(self._loader)
        return is_plain and (not self._divides or _stacks_samples(self._template().collate_fn))

    def digest(self, epoch: int) -> str:
        """Summarizes the batching and a few samples. Returns "" if the data cannot be read in parts."""
        if not self._has_independent_parts():
            return ""
        announce_epoch(self._batches.data, epoch)
        loader = self._template()
        count = len(loader.dataset)  # type: ignore[arg-type]
        indices = [[count * place // _COMPARED_SAMPLES] for place in range(_COMPARED_SAMPLES)]
        generators = DataGenerators(loader)
        before = generators.get()
        try:
            samples = batch_digest(list(self._load(indices, 0, 0)))
            # Data with a state of its own would repeat itself in every process.
            has_state = not equal(pack(before), pack(generators.get())) or (
                loader.num_workers == 0 and samples != batch_digest(list(self._load(indices, 0, 0)))
            )
        except Exception:  # process 0 raises it, if it meets it too
            return ""
        finally:
            generators.set(before)
        batching = (count, loader.batch_size, self._batches.length(), type(loader.sampler).__name__)
        return "" if has_state else f"{batching} {samples}"

    def first_digest(self, epoch: int) -> int:
        """Summarizes the first batch, with the same random draws in every process and none left changed."""
        loader = self._template()
        generators, samplers = DataGenerators(loader), Samplers(loader)
        with generators.restoring(), contextlib.ExitStack() as stack:
            announce_epoch(loader, epoch)
            stack.callback(samplers.set, samplers.get())
            generators.seed(0)
            order = (
                ([each] for each in loader.sampler) if loader.batch_sampler is None else loader.batch_sampler
            )
            return batch_digest(list(self._load(list(itertools.islice(order, 1)), 0, 0)))

    def decide(self, epoch: int, first: int, processes: int) -> Order:
        """Chooses the order, in process 0. It draws what starting the loader would, so it shuffles alike."""
        loader = self._template()
        generator = loader.generator or torch.default_generator
        if loader.persistent_workers and getattr(loader, _torch.LOADER_ITERATOR) is not None:
            generator = generator.clone_state()
        elif loader.persistent_workers:  # started workers tell it and `Position` that the seed is drawn
            with DataGenerators(loader).restoring():
                iter(loader)
        seed = int(torch.empty((), dtype=torch.int64).random_(generator=generator))
        shuffler = self._shuffler()
        shuffle = "" if shuffler is None else bytes(shuffler.get_state().tolist()).hex()
        return Order(epoch, first, processes, seed, shuffle)

    def read(self, order: Order, process: int) -> Iterator[object]:
        own = self._global_indices(order, process)
        if not self._divides:
            own = itertools.islice(own, process, None, order.processes)
        else:
            own = filter(None, (_part(indices, process, order.processes) for indices in own))
        return self._load(own, order.first, _mixed(order.seed, order.epoch, process))

    def _template(self) -> DataLoader[object]:
        if self._loader is not None:
            return self._loader
        return DataLoader(self._batches.data, self._batches.size, collate_fn=self._batches.collate)

    def _shuffler(self) -> torch.Generator | None:
        sampler = self._template().sampler
        return (sampler.generator or torch.default_generator) if isinstance(sampler, RandomSampler) else None

    def _global_indices(self, order: Order, process: int) -> Iterator[list[int]]:
        if self._loader is None:
            return iter(self._batches.indices(order.epoch))
        assert self._loader.batch_sampler is not None
        indices = iter(self._loader.batch_sampler)
        with contextlib.ExitStack() as stack:
            if process > 0 and (shuffler := self._shuffler()) is not None:
                stack.callback(shuffler.set_state, shuffler.get_state())
                shuffler.set_state(torch.frombuffer(bytearray.fromhex(order.shuffle), dtype=torch.uint8))
            first = list(itertools.islice(indices, 1))  # draws the whole permutation
        return itertools.chain(first, indices)

    def _load(self, indices: Iterable[list[int]], first: int, seed: int) -> Iterator[object]:
        """Loads the batches from number ``first`` on, with the same random draws wherever it starts."""
        template, generator = self._template(), torch.Generator().manual_seed(seed)
        if template.num_workers > 0:  # they seed themselves, once
            return _skipping(loader_like(template, batch_sampler=indices, generator=generator), first)
        loader = loader_like(template, batch_sampler=_skipping(indices, first), generator=generator)
        return _seeding_each(iter(loader), first, seed)


def _stacks_samples(function: object) -> bool:
    """Whether this collate function is known to make each row from its own sample alone.

    Any other may mix samples, draw random numbers or keep a state. So may a subclass of these.
    """
    definition = function if hasattr(function, "__name__") else type(function)
    if getattr(definition, "__module__", "") == "transformers.data.data_collator":
        return definition.__name__ in _STACKING
    return function is collate or function is default_collate


def _skipping(items: Iterable[_T], count: int) -> Iterator[_T]:
    """Skips items now, not lazily: a sampler draws at its end, before its generator may be restored."""
    rest = iter(items)
    next(itertools.islice(rest, count, count), None)
    return rest


def _has_plain_order(loader: DataLoader[object]) -> bool:
    """Whether it takes every sample once, in order or shuffled."""
    sampler = loader.sampler
    if (
        type(loader) is not DataLoader
        or type(loader.batch_sampler) is not BatchSampler
        or not loader.batch_size
    ):
        return False
    if type(sampler) is RandomSampler:
        return not sampler.replacement and len(sampler) == len(sampler.data_source)
    return type(sampler) is SequentialSampler


def _part(rows: list[int], process: int, processes: int) -> list[int]:
    """Returns a process's rows of a batch. Larger parts come first, as among microbatches."""
    size, larger = divmod(len(rows), processes)
    first = process * size + min(process, larger)
    return rows[first : first + size + (process < larger)]


def _mixed(*numbers: int) -> int:
    return zlib.crc32(repr(numbers).encode())


def _seeding_each(batches: Iterator[object], first: int, seed: int) -> Iterator[object]:
    """Seeds the global generators for each batch, so that processes with one seed augment differently."""
    for number in itertools.count(first):
        with DataGenerators().restoring():
            own = _mixed(seed, number)
            torch.default_generator.manual_seed(own)
            random.seed(own)
            if numpy := sys.modules.get("numpy"):
                numpy.random.seed(_mixed(own))  # PyTorch has the same algorithm
            found = list(itertools.islice(batches, 1))
        if not found:
            return
        yield found[0]
