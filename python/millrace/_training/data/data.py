"""Turns the user's data into the batch streams that the native trainer reads."""

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

from ..._convert.module.batch import copy_batch
from ..._errors import Error, invalid, warn
from ..._formats.node_data import holds_graph
from ..._reports.events import Listener
from ..._script.optimizer import Settings
from .columns import collate
from .position import Position, Read, batch_digest, only_count

Collate = Callable[..., object]  # gets a list of samples
DEFAULT_BATCH = 128
_WORKER_OPTIONS = ("num_workers", "timeout", "worker_init_fn", "multiprocessing_context", "prefetch_factor")


@dataclass
class LossSums:
    """Of an evaluation, whose loss is ``loss / weight``."""

    loss: float = 0.0
    weight: float = 0.0
    samples: int = 0
    correct: int = 0
    predictions: int = 0


@dataclass(frozen=True)
class Reading:
    """This process's place among those that were given the data. ``mode`` is ``Trainer``'s ``batches``."""

    mode: str = "global"
    process: int = 0
    processes: int = 1

    @property
    def shards(self) -> int:
        """Into how many parts the user has divided each batch."""
        return self.processes if self.mode == "local" else 1


_ALONE = Reading()


class Batches:
    """The batches of each epoch.

    A ``DataLoader`` is used as it is. A map-style data set is shuffled by seed and epoch, if it has a
    seed. Any other iterable holds samples if there is a batch size, and batches if there is none.
    """

    def __init__(
        self,
        data: object,
        batch_size: int | None,
        collate_fn: Collate | None,
        default_size: int | None,
        seed: int | None,
        drop_last: bool = False,
        reading: Reading = _ALONE,
    ) -> None:
        if batch_size is not None and (type(batch_size) is not int or batch_size < 1):
            raise invalid(f"batch_size must be a whole number from 1, not {batch_size!r}")
        if not isinstance(data, list | tuple | Dataset) and holds_graph(data):
            raise Error(
                "a graph is one batch; pass a list of batches, or train a builtin model with "
                "millrace.train(config, graph=data)",
                code="unsupported",
            )
        if isinstance(data, Tensor | Mapping | str) or not (isinstance(data, Iterable) or _is_indexed(data)):
            raise invalid(
                f"expected a Dataset, an IterableDataset or a DataLoader, found a {type(data).__name__}; "
                "TensorDataset(inputs, targets) wraps tensors"
            )
        if isinstance(data, DataLoader):
            _check_loader(data, batch_size, collate_fn, reading)
            if drop_last and not data.drop_last:
                raise invalid("a DataLoader has its own drop_last; set it there")
        elif batch_size is None and (collate_fn or not isinstance(data, list | tuple | Iterator)):
            batch_size = default_size or DEFAULT_BATCH
        self.data: Any = data
        self._seed, self.reading = seed, reading
        self.shards = reading.processes if _is_divided_by_sampler(data, reading) else reading.shards
        self.first_digest: int | None = None  # of the batch that `peek` has read
        self.around_reads: Callable[[], AbstractContextManager[None]] = contextlib.nullcontext
        self.size = None if isinstance(data, DataLoader) else batch_size
        self.collate = collate_fn or collate
        self._drop_last = drop_last
        self._peeked: Iterator[object] | None = None
        self._peeked_epoch = 0
        self.seeks = self.size is not None and _is_indexed(data)
        self._first: list[object] = []  # the batch that `peek` took from an iterator, if any
        self.position = Position(data, collate_fn, self._read, self.seeks)

    @property
    def is_local(self) -> bool:
        """Whether each process has its own data."""
        return self.shards > 1

    @property
    def is_indexed(self) -> bool:
        return _is_indexed(self.data.dataset if isinstance(self.data, DataLoader) else self.data)

    @property
    def is_list(self) -> bool:
        """Whether the batches exist already, so that reading them runs none of the user's code."""
        return type(self.data) in (list, tuple) and self.size is None

    def length(self) -> int:
        """Batches per epoch; 0 if unknown."""
        try:
            count = len(self.data)
        except TypeError:
            return 0
        if self.size is None:
            return count
        return count // self.size if self._drop_last else -(-count // self.size)

    @contextlib.contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """Adds the usual cause to the rejection of a list's first batch."""
        try:
            yield
        except Error as error:
            assumed = self.size is None and not isinstance(self.data, DataLoader)
            if assumed and error.code == "invalid-argument" and error.key is None and error.file is None:
                error.message += " (each item was read as a batch; pass batch_size if the items are samples)"
            raise

    def make_repeatable(self) -> None:
        if isinstance(self.data, Iterator):
            self.data = list(self.data)

    def peek(self, epoch: int = 0) -> object:
        """The first batch of an epoch, which that epoch still yields."""
        batches, self._peeked_epoch = self.epoch(epoch, 0), epoch
        for first in batches:
            if self.reading.processes > 1:
                self.first_digest = batch_digest(first)
            if isinstance(self.data, Iterator):
                self._first = [first]
            else:
                self._peeked = itertools.chain([first], batches)
            return first
        raise invalid("the data has no batch")

    def forget_peek(self, was_read_before: bool) -> None:
        """Undoes ``peek`` and its random draws, except for a stream that can be read only once."""
        source = getattr(self.data, "dataset", self.data)
        holds_iterator = any(isinstance(each, Iterator) for each in getattr(source, "__dict__", {}).values())
        if _is_indexed(source) or (isinstance(self.data, DataLoader) and not holds_iterator):
            self._peeked = None
            self.position.rewind(keep_workers=was_read_before)

    def drop_peek(self) -> None:
        self._peeked = None

    def epoch(self, epoch: int, steps: int, seek: Read | None = None) -> Iterator[object]:
        peeked, self._peeked = self._peeked, None
        if peeked is not None and not self.position.is_restoring:
            if (epoch, steps) == (self._peeked_epoch, 0) and seek is None:
                return peeked
            self.position.rewind()
        with self.around_reads():
            return self._each_inside(self.position.batches(epoch, steps, seek))

    def _each_inside(self, batches: Iterator[object]) -> Iterator[object]:
        while True:
            with self.around_reads():
                found = list(itertools.islice(batches, 1))
            if not found:
                return
            yield found.pop()

    def indices(self, epoch: int) -> list[list[int]]:
        """Returns the indices of each batch's samples, for a map-style data set."""
        order, size = list(range(len(self.data))), self.size
        assert size is not None
        if self._seed is not None:
            generator = torch.Generator().manual_seed((self._seed * 1_000_003 + epoch) % 2**64)
            order = torch.randperm(len(order), generator=generator).tolist()
        return [order[batch * size : (batch + 1) * size] for batch in range(self.length())]

    def _read(self, epoch: int, first: int) -> Iterator[object]:
        if self.seeks:
            indices = self.indices(epoch)[first:]
            return iter(DataLoader(self.data, batch_sampler=indices, collate_fn=self.collate))
        peeked, self._first = self._first, []
        return itertools.chain(peeked, self._in_order())

    def _in_order(self) -> Iterator[object]:
        items: Iterator[object] = iter(self.data)
        size = self.size
        if size is None:
            return items
        groups = iter(lambda: list(itertools.islice(items, size)), [])
        return (self.collate(group) for group in groups if len(group) == size or not self._drop_last)


def test_batching(
    train: object, test: object, size: int | None, collate_fn: Collate | None
) -> tuple[int | None, Collate | None]:
    """Returns a test set's batch size and collation: the training data's, unless it holds batches."""
    if isinstance(test, DataLoader):
        return None, None
    if isinstance(train, DataLoader) and train.batch_size and not isinstance(test, list | tuple | Iterator):
        return train.batch_size, train.collate_fn
    return size, collate_fn


def loader_like(loader: DataLoader[object], **batching: Any) -> DataLoader[object]:
    """Returns a loader with the same data set, collation and workers, but other batches."""
    workers = {name: getattr(loader, name) for name in _WORKER_OPTIONS}
    return DataLoader(loader.dataset, collate_fn=loader.collate_fn, **workers, **batching)


def undistributed(data: object) -> object:
    """A loader without its ``DistributedSampler``, which repeats samples to fill its shards."""
    if (
        type(data) is not DataLoader
        or type(_distributed_sampler(data)) is not DistributedSampler
        or not data.batch_size
    ):
        return data
    return loader_like(data, batch_size=data.batch_size, drop_last=data.drop_last, generator=data.generator)


def _distributed_sampler(data: object) -> DistributedSampler[object] | None:
    if isinstance(data, DataLoader):
        for sampler in (data.sampler, getattr(data.batch_sampler, "sampler", None)):
            if isinstance(sampler, DistributedSampler) and sampler.num_replicas > 1:
                return sampler
    return None


def _is_divided_by_sampler(data: object, reading: Reading) -> bool:
    """Whether a sampler gives each process its own part. Not all derive from ``DistributedSampler``."""
    if not isinstance(data, DataLoader) or reading.mode == "process-0":
        return False
    place = (reading.processes, reading.process)
    samplers = (data.sampler, data.batch_sampler, getattr(data.batch_sampler, "sampler", None))
    return any(
        (getattr(each, "num_replicas", None), getattr(each, "rank", None)) == place for each in samplers
    )


def _is_indexed(data: object) -> bool:
    return not isinstance(data, IterableDataset) and hasattr(data, "__getitem__") and isinstance(data, Sized)


def _check_loader(
    loader: DataLoader[object], batch_size: int | None, collate_fn: Collate | None, reading: Reading
) -> None:
    if collate_fn is not None or batch_size not in (None, loader.batch_size):
        raise invalid("a DataLoader has its own batch_size and collate_fn; leave out these arguments")
    sampler = _distributed_sampler(loader)
    if sampler is None:
        return
    if reading.processes == 1 or reading.mode == "process-0":
        raise invalid(
            "one process reads this data, so a DistributedSampler would leave out a part of it; remove it "
            "and give the DataLoader the global batch size, which Millrace divides"
        )
    if (sampler.num_replicas, sampler.rank) != (reading.processes, reading.process):
        raise invalid(
            f"the DistributedSampler needs num_replicas={reading.processes} and rank={reading.process}, not "
            f"{sampler.num_replicas} and {sampler.rank}; every process reads a shard, whatever the layout"
        )


class Stream:
    """What the native trainer reads. An exception ends the epoch, and ``listener`` keeps it.

    ``prepare`` gives a batch's tensors, and ``groups_for`` the optimizer's settings for it. If the workers'
    graphs do not accept the batch, ``prepare`` returns None. The stream then pauses, and ``on_pause`` gets
    the batch once the workers are idle. It returns whether they should still read it.
    """

    def __init__(
        self,
        batches: Batches,
        prepare: Callable[[object], list[Tensor] | None],
        on_pause: Callable[[object], bool],
        listener: Listener,
    ) -> None:
        batches.position.on_note = listener.console.note
        self._batches, self._prepare, self._on_pause, self._listener = batches, prepare, on_pause, listener
        self.own_sums = LossSums()  # of the batches that `on_pause` has evaluated
        self.data_id = ""
        self.restores = True  # if False, the next call of `restore` does nothing
        self._has_restored_early = False
        # In process 0, of local batches: the other processes' states, and those that they have yet to get.
        self._other_positions = [""] * (batches.shards - 1)
        self._restored_others: list[str] = []
        self.limit: int | None = None  # how many more batches may be read
        self.groups_for: Callable[[object], list[Settings]] = lambda batch: []
        self._iterator: Iterator[object] = iter(())
        self.waiting: list[object] = []  # batches that come before those of the iterator
        # Whether the batches before an exception in the data are used before the exception ends the run.
        self.defers_errors = False
        self._deferred_error: BaseException | None = None
        self._epoch: int | None = None
        self._is_paused = self._continues = self._expects_batch = False

    @property
    def has_begun(self) -> bool:
        return self._epoch is not None

    def prepend(self, batches: list[object]) -> None:
        self.waiting = batches + self.waiting

    def continue_with(self, untrained: list[object]) -> None:
        """Makes the next ``begin`` of the same epoch go on where training stopped."""
        self.prepend(untrained)
        self._continues = True

    def rewind(self) -> None:
        """Returns to the start and its random numbers, to repeat an evaluation after a recovery."""
        if self._batches.is_local or isinstance(self._batches.data, Iterator):
            raise Error(
                "the trainer has recovered from a lost process, but cannot read a generator or that "
                "process's shard again; repeat the evaluation",
                code="unsupported",
            )
        if self.has_begun:
            self._batches.position.rewind()

    def release(self) -> None:
        """Ends a loader's workers."""
        self._iterator = iter(())

    def length(self) -> int:
        with self._listener.keeping_errors():
            return self._batches.length()
        return 0

    def id(self) -> str:
        return self.data_id

    def state(self, epoch: int, batches: int) -> str:
        with self._listener.keeping_errors():
            others = self._other_positions if self._batches.reading.process == 0 else []
            return "\n".join([self._batches.position.state(epoch, batches), *others])
        return ""

    def restore(self, state: str) -> None:
        """Returns to a saved position. ``state`` has a line per shard."""
        if self._has_restored_early or not self.restores:
            self.restores, self._has_restored_early = True, False
            return
        self.release()
        self.waiting, self._is_paused, self._continues = [], False, False
        states, shards = state.split("\n"), self._batches.shards
        with self._listener.keeping_errors():
            if len(states) != shards:
                # That sampler deals one order out in turn, so equal global batches hold the same samples.
                deals = isinstance(getattr(self._batches.data, "sampler", None), DistributedSampler)
                if state and (len(states) == 1 or not deals):
                    warn(
                        f"the number of the data's shards has changed from {len(states)} to {shards}, so "
                        "this epoch may repeat or miss samples"
                    )
                states = [only_count(states[0])] * shards
            self._batches.position.restore(states[0])
            self._other_positions = self._restored_others = states[1:]

    def restore_early(self, state: str) -> None:
        """Restores an epoch's start now instead of in ``begin``, so that random draws in between count."""
        self.restore(state)
        self._batches.drop_peek()
        self._batches.position.return_to_restored_start()
        self._has_restored_early = True

    def begin(self, epoch: int, skipped: int) -> None:
        self._has_restored_early = False
        continues, self._continues = self._continues and epoch == self._epoch, False
        if self._is_paused and not continues:  # an interrupted evaluation
            self.waiting = []
        self._is_paused, self.own_sums = False, LossSums()
        if not continues:
            self._iterator, self._epoch, self._expects_batch = iter(()), epoch, skipped == 0
            with self._listener.keeping_errors(may_hang=True):
                batches = map(copy_batch, self._batches.epoch(epoch, skipped))
                self._iterator = self._until_error(batches) if self.defers_errors else batches

    def _until_error(self, batches: Iterator[object]) -> Iterator[object]:
        try:
            yield from batches
        except (Exception, KeyboardInterrupt, SystemExit) as error:
            self._deferred_error, self._expects_batch = error, False

    def raise_deferred_error(self) -> None:
        error, self._deferred_error = self._deferred_error, None
        if error is not None:
            raise error

    def proceed(self) -> bool:
        """After ``next`` has returned None: whether the epoch goes on."""
        is_paused, self._is_paused = self._is_paused, False
        with self._listener.keeping_errors():
            if not is_paused:
                self.raise_deferred_error()
            elif self._on_pause(batch := self.waiting.pop(0)):
                self.prepend([batch])
            return is_paused
        return False

    def next(self) -> tuple[list[Tensor], list[Settings]] | None:
        if self.limit is not None and self.limit <= 0:
            return None
        with self._listener.keeping_errors(may_hang=True):
            for batch in [self.waiting.pop(0)] if self.waiting else self._iterator:
                self._expects_batch = False
                if (tensors := self._prepare(batch)) is None:
                    self._is_paused = True
                    self.prepend([batch])
                    return None
                self.limit = None if self.limit is None else self.limit - 1
                return tensors, self.groups_for(batch)
            if self._expects_batch:
                raise invalid(
                    "the data has no batch for this epoch; a generator can be read only once, so pass an "
                    "IterableDataset or a DataLoader"
                )
        return None
