"""Turns the user's data into the batch streams that the native trainer reads."""

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, default_collate

from ._errors import Error
from ._events import Listener
from ._node_data import reject_graphs
from ._optimizer import Settings
from ._position import Position

Collate = Callable[[list[Any]], Any]
DEFAULT_BATCH = 128


class Batches:
    """The batches of each epoch.

    A ``DataLoader`` is used as it is. A map-style data set is shuffled by seed and epoch, if it has a
    seed. Any other iterable holds samples if there is a batch size, and batches if there is none.
    """

    def __init__(
        self,
        data: Any,
        batch_size: int | None,
        collate_fn: Collate | None,
        default_size: int | None,
        seed: int | None,
        drop_last: bool = False,
    ) -> None:
        if batch_size is not None and (type(batch_size) is not int or batch_size < 1):
            raise _invalid(f"batch_size must be a whole number from 1, not {batch_size!r}")
        if not isinstance(data, list | tuple | Dataset):  # conversion examines their first batch
            reject_graphs(data)
        if isinstance(data, Tensor | Mapping | str) or not (isinstance(data, Iterable) or _is_indexed(data)):
            raise _invalid(
                f"expected a Dataset, an IterableDataset or a DataLoader, found a {type(data).__name__}; "
                "TensorDataset(inputs, targets) wraps tensors"
            )
        if isinstance(data, DataLoader):
            _check_loader(data, batch_size, collate_fn)
            if drop_last and not data.drop_last:
                raise _invalid("a DataLoader has its own drop_last; set it there")
        elif batch_size is None and (collate_fn or not isinstance(data, list | tuple | Iterator)):
            batch_size = default_size or DEFAULT_BATCH
        self._data, self._seed = data, seed
        self._size = None if isinstance(data, DataLoader) else batch_size
        self._collate = collate_fn or default_collate
        self._drop_last = drop_last
        self._peeked: Iterator[Any] | None = None
        self.position = Position(data)
        self.on_note: Callable[[str], None] = lambda text: None

    def length(self) -> int:
        """Batches per epoch; 0 if unknown."""
        try:
            count = len(self._data)
        except TypeError:
            return 0
        if self._size is None:
            return count
        return count // self._size if self._drop_last else -(-count // self._size)

    @contextlib.contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """Adds the usual cause to the rejection of a list's first batch."""
        try:
            yield
        except Error as error:
            assumed = self._size is None and not isinstance(self._data, DataLoader)
            if assumed and error.code == "invalid-argument" and error.key is None and error.file is None:
                error.message += " (each item was read as a batch; pass batch_size if the items are samples)"
            raise

    def peek(self) -> Any:
        """The first batch of epoch 0, which that epoch still yields."""
        batches = self.epoch(0, 0)
        for first in batches:
            self._peeked = itertools.chain([first], batches)
            return first
        raise _invalid("the data has no batch")

    def epoch(self, epoch: int, skipped: int) -> Iterator[Any]:
        peeked, self._peeked = self._peeked, None
        once = isinstance(self._data, Iterator)
        if peeked is not None and not self.position.is_restoring and (epoch == 0 or once):
            return self._skip(peeked, skipped)
        data = self._data
        for part in (data, *(getattr(data, name, None) for name in ("dataset", "sampler", "batch_sampler"))):
            if part is not None and hasattr(part, "set_epoch"):
                part.set_epoch(epoch)
        if self.position.begin(epoch):
            return self.position.follow(self._in_order(), skipped)
        if peeked is not None and once:
            return self._skip(peeked, skipped)
        if self._size is not None and _is_indexed(data):
            return self._shuffled(epoch, skipped, self._size)
        return self._skip(self.position.follow(self._in_order(), 0), skipped)

    def _skip(self, batches: Iterator[Any], count: int) -> Iterator[Any]:
        if count:
            self.on_note(
                f"the data has no usable state_dict, so its first {count} batches are read and skipped"
            )
        return itertools.islice(batches, count, None)

    def _in_order(self) -> Iterator[Any]:
        items: Iterator[Any] = iter(self._data)
        size = self._size
        if size is None:
            return items
        groups = iter(lambda: list(itertools.islice(items, size)), [])
        return (self._collate(group) for group in groups if len(group) == size or not self._drop_last)

    def _shuffled(self, epoch: int, skipped: int, size: int) -> Iterator[Any]:
        order = list(range(len(self._data)))
        if self._seed is not None:
            generator = torch.Generator().manual_seed(self._seed * 1_000_003 + epoch)
            order = torch.randperm(len(order), generator=generator).tolist()
        indices = [order[batch * size : (batch + 1) * size] for batch in range(skipped, self.length())]
        return iter(DataLoader(self._data, batch_sampler=indices, collate_fn=self._collate))


def _is_indexed(data: Any) -> bool:
    return not isinstance(data, IterableDataset) and hasattr(data, "__getitem__") and isinstance(data, Sized)


def _check_loader(loader: DataLoader[Any], batch_size: int | None, collate_fn: Collate | None) -> None:
    if collate_fn is not None or batch_size not in (None, loader.batch_size):
        raise _invalid("a DataLoader has its own batch_size and collate_fn; leave out these arguments")
    for sampler in (loader.sampler, getattr(loader.batch_sampler, "sampler", None)):
        if isinstance(sampler, DistributedSampler) and sampler.num_replicas > 1:
            raise _invalid(
                "with a DistributedSampler, only a part of the data would be used; remove it and give the "
                "DataLoader the global batch size, which Millrace divides"
            )


def _invalid(message: str) -> Error:
    return Error(message, code="invalid-argument")


class Stream:
    """What the native trainer reads. An exception ends the epoch, and ``listener`` keeps it.

    ``prepare`` gets a batch and its number among those read, which are at most ``limit``.
    """

    def __init__(
        self,
        batches: Batches,
        prepare: Callable[[Any, int], tuple[list[Tensor], list[Settings]]],
        listener: Listener,
        limit: int | None = None,
        data_id: str = "",
    ) -> None:
        self._id = data_id
        batches.on_note = listener.say
        self._batches, self._prepare, self._listener, self._limit = batches, prepare, listener, limit
        self._iterator: Iterator[Any] = iter(())
        self._count = 0
        self._expects_batch = False

    def length(self) -> int:
        with self._listener.keeping_errors():
            return self._batches.length()
        return 0

    def id(self) -> str:
        return self._id

    def state(self, epoch: int, batches: int) -> str:
        with self._listener.keeping_errors():
            return self._batches.position.state(epoch, batches)
        return ""

    def restore(self, state: str) -> None:
        with self._listener.keeping_errors():
            self._batches.position.restore(state)

    def begin(self, epoch: int, skipped: int) -> None:
        self._iterator, self._expects_batch = iter(()), skipped == 0
        with self._listener.keeping_errors():
            self._iterator = self._batches.epoch(epoch, skipped)

    def next(self) -> tuple[list[Tensor], list[Settings]] | None:
        if self._limit is not None and self._count >= self._limit:
            return None
        with self._listener.keeping_errors():
            for batch in self._iterator:
                item = self._prepare(batch, self._count)
                self._count += 1
                self._expects_batch = False
                return item
            if self._expects_batch:
                raise _invalid(
                    "the data has no batch for this epoch; a generator can be read only once, so pass an "
                    "IterableDataset or a DataLoader"
                )
        return None
