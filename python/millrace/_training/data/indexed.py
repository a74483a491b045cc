"""Lets each process of a launcher read its own indices of the order that process 0 would read alone."""

import contextlib
import itertools
import random
import sys
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler

from ... import _torch
from ..serialization import equal, pack
from .collators import stacks_samples
from .data import Batches, loader_like
from .data_sources import Generators, announce_epoch
from .position import batch_digest

_COMPARED_SAMPLES = 8


@dataclass(frozen=True)
class Order:
    """What process 0 decides for the rest of an epoch."""

    epoch: int
    first: int  # batch
    processes: int
    seed: int  # of random augmentation
    shuffle: str  # the state of a loader's generator, in hexadecimal


class IndexedReader:
    """With ``divides``, a process reads a part of every batch; otherwise whole batches in turn."""

    def __init__(self, batches: Batches, divides: bool) -> None:
        self._batches, self._divides = batches, divides
        self._loader = batches.data if isinstance(batches.data, DataLoader) else None

    def _has_independent_parts(self) -> bool:
        is_plain = self._batches.seeks if self._loader is None else _has_plain_order(self._loader)
        return is_plain and (not self._divides or stacks_samples(self._template().collate_fn))

    def digest(self, epoch: int) -> str:
        """Of the batching and a few samples. Empty if the data cannot be read in parts."""
        if not self._has_independent_parts():
            return ""
        announce_epoch(self._batches.data, epoch)
        loader = self._template()
        count = len(loader.dataset)  # type: ignore[arg-type]
        indices = [[count * place // _COMPARED_SAMPLES] for place in range(_COMPARED_SAMPLES)]
        generators = Generators(loader)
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

    def decide(self, epoch: int, first: int, processes: int) -> Order:
        """In process 0. It draws what starting the loader would, so that the shuffling stays the same."""
        loader = self._template()
        generator = loader.generator or torch.default_generator
        if loader.persistent_workers and getattr(loader, _torch.LOADER_ITERATOR) is not None:
            generator = generator.clone_state()
        elif loader.persistent_workers:  # started workers tell it and `Position` that the seed is drawn
            with Generators(loader).restoring():
                iter(loader)
        seed = int(torch.empty((), dtype=torch.int64).random_(generator=generator))
        shuffler = self._shuffler()
        shuffle = "" if shuffler is None else bytes(shuffler.get_state().tolist()).hex()
        return Order(epoch, first, processes, seed, shuffle)

    def read(self, order: Order, process: int) -> Iterator[Any]:
        own = self._global_indices(order, process)
        if not self._divides:
            own = itertools.islice(own, process, None, order.processes)
        else:
            own = filter(None, (_part(indices, process, order.processes) for indices in own))
        return self._load(own, order.first, _mixed(order.seed, order.epoch, process))

    def _template(self) -> DataLoader[Any]:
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

    def _load(self, indices: Iterable[list[int]], first: int, seed: int) -> Iterator[Any]:
        """From batch ``first`` on. Its random draws do not depend on where reading starts."""
        template, generator = self._template(), torch.Generator().manual_seed(seed)
        if template.num_workers > 0:  # they seed themselves, once
            return _skipping(loader_like(template, batch_sampler=indices, generator=generator), first)
        loader = loader_like(template, batch_sampler=_skipping(indices, first), generator=generator)
        return _seeding_each(iter(loader), first, seed)


def _skipping(items: Iterable[Any], count: int) -> Iterator[Any]:
    """Skips at once: a sampler draws at its end, which must not follow the restoring of its generator."""
    rest = iter(items)
    next(itertools.islice(rest, count, count), None)
    return rest


def _has_plain_order(loader: DataLoader[Any]) -> bool:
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
    """Larger parts come first, as among microbatches."""
    size, larger = divmod(len(rows), processes)
    first = process * size + min(process, larger)
    return rows[first : first + size + (process < larger)]


def _mixed(*numbers: int) -> int:
    return zlib.crc32(repr(numbers).encode())


def _seeding_each(batches: Iterator[Any], first: int, seed: int) -> Iterator[Any]:
    """Processes that were seeded alike must not augment alike."""
    for number in itertools.count(first):
        with Generators().restoring():
            own = _mixed(seed, number)
            torch.default_generator.manual_seed(own)
            random.seed(own)
            if numpy := sys.modules.get("numpy"):
                numpy.random.seed(_mixed(own))  # PyTorch has the same algorithm
            found = list(itertools.islice(batches, 1))
        if not found:
            return
        yield found[0]
