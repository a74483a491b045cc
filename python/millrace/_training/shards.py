"""The stream of a process under a launcher, which reads only its own shard of each batch.

The native trainer decides for each epoch whether it does; see millrace/runtime/train/batches/shard_reader.h.
"""

import contextlib
import dataclasses
import itertools
import json
import math
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from .. import _native
from .._convert.module.batch import copy_batch
from .._errors import invalid
from .._script.optimizer import Settings
from .data.copies import can_copy, read_copies
from .data.data import Batches, Stream
from .data.indexed import IndexedReader, Order
from .data.position import batch_digest
from .run import Run
from .serialization import decode, encode

_EXAMPLE_SAMPLES = 8
_DIFFERENT_DATA = (
    'the processes have different batches. If each has its own part of the data, pass batches="local" to '
    'Trainer. If each has all of it, in its own order or augmentation, pass batches="process-0"'
)


def open_stream(
    run: Run, batches: Batches, purpose: str, on_pause: Callable[[object], bool], alone: bool = False
) -> Stream:
    """Makes the stream that the native trainer reads. With ``alone``, only process 0 reads the data."""
    if batches.reading.processes > 1 and not alone:
        return ShardedStream(run, batches, purpose, on_pause)
    return Stream(batches, lambda batch: run.backend.tensors(purpose, batch), on_pause, run.listener)


def check_same_data(run: Run, batches: Batches, epoch: int, is_known: bool = False) -> None:
    """Raises if the processes have different data as global batches. All must call this.

    ``is_known``: an earlier call has compared this data.
    """
    if batches.reading.processes == 1:
        return
    own = None
    if batches.reading.mode == "global" and not (batches.is_local or is_known):
        # Unreadable data cannot be left out. Process 0 meets the error again, except in a stream.
        with contextlib.suppress(*[Exception] * (batches.is_indexed or not run.leads)):
            own = zlib.crc32(repr((batches.length(), _content_digest(batches, epoch))).encode())
    highest, lowest = (
        sign
        * run.engine.call(_native.Trainer.all_reduce_max, -math.inf if own is None else float(sign * own))
        for sign in (1, -1)
    )
    if lowest < highest:
        run.engine.shared_error = invalid(_DIFFERENT_DATA)
        raise run.engine.shared_error


def _content_digest(batches: Batches, epoch: int) -> object:
    if batches.is_list:
        return batch_digest(batches.data)
    if batches.is_indexed:
        reader = IndexedReader(batches, divides=False)
        return reader.digest(epoch) or reader.first_digest(epoch)
    if batches.first_digest is None:
        batches.peek(epoch)
    return batches.first_digest


class ShardedStream(Stream):
    """``groups_for`` gets None for a step to which this process adds no samples."""

    def __init__(self, run: Run, batches: Batches, purpose: str, on_pause: Callable[[object], bool]) -> None:
        super().__init__(batches, lambda batch: run.backend.tensors(purpose, batch), on_pause, run.listener)
        self._run, self._purpose = run, purpose
        self._indexed = IndexedReader(batches, divides=purpose == "train")
        self._can_read = False
        self._leading_position = ""

    def restore_early(self, state: str) -> None:
        if self._run.leads:
            super().restore_early(state)

    def restore(self, state: str) -> None:
        if self._run.leads:
            super().restore(state)
        else:
            self._leading_position = state

    def begin(self, epoch: int, skipped: int) -> None:
        """Begins an epoch without shards. The other processes read copies of process 0's batches."""
        if not self._run.leads:
            self._iterator = read_copies(self._batches, epoch, skipped, self._leading_position)
            return
        if self._purpose == "train" and self._batches.reading.mode == "global":
            self._note_single_reader()
        if self._can_read:  # a shard may be left
            self.waiting, self._can_read = [], False
        super().begin(epoch, skipped)

    def next(self) -> tuple[list[Tensor], list[Settings]] | None:
        if self._run.leads:
            return super().next()
        # Without a copy, process 0 sends its batch. It raises the exception if it meets it too.
        with self._listener.keeping_errors(may_hang=True), contextlib.suppress(Exception):
            for batch in self._iterator if can_copy(self._batches) else ():
                return self._run.converted.graphs.training.flatten(self._run.backend.columns.adapt(batch)), []
        return None

    def is_local(self) -> bool:
        return self._batches.is_local

    def digest(self, epoch: int) -> str:
        has_closure = self._purpose == "train" and self._run.updates.in_python  # which needs the whole batch
        with self._listener.keeping_errors(may_hang=True):
            if self._batches.reading.mode != "process-0" and not has_closure:
                return self._indexed.digest(epoch)
        return ""

    def lead(self, epoch: int, skipped: int, processes: int) -> list[str]:
        starts: list[str] = []

        def read(epoch: int, first: int) -> Iterator[object]:
            order = self._indexed.decide(epoch, first, processes)
            starts.extend(json.dumps([each, *dataclasses.astuple(order)]) for each in range(processes))
            return self._indexed.read(order, 0)

        if self.is_local():
            starts, self._restored_others = ["", *self._restored_others], []
        self._open(epoch, lambda: self._batches.epoch(epoch, skipped, None if self.is_local() else read))
        return starts

    def follow(self, epoch: int, skipped: int, start: str) -> None:
        def read_local() -> Iterator[object]:
            if start:
                self._batches.position.restore(start)
            return self._batches.epoch(epoch, skipped)

        def read_indices() -> Iterator[object]:
            self._batches.drop_peek()
            if not start:  # process 0 has failed
                return iter(())
            process, *order = json.loads(start)
            return self._indexed.read(Order(*order), process)

        self._open(epoch, read_local if self.is_local() else read_indices)

    def peek(self) -> tuple[int, list[Tensor], str] | None:
        with self._listener.keeping_errors(may_hang=True):
            if not self._can_read or (self._run.leads and self.limit is not None and self.limit <= 0):
                return None
            structure = self._run.converted.graphs.structure(self._purpose)
            self.waiting = self.waiting or list(itertools.islice(self._iterator, 1))
            if not self.waiting:
                return 0, [], structure
            batch = self.waiting[0]
            tensors = self._prepare(batch) or self._run.converted.graphs.unchecked_tensors(
                self._purpose, batch
            )
            samples = len(tensors[0]) if tensors and tensors[0].dim() else self._run.eager.samples(batch)
            if samples == 0:
                raise invalid("the data has a batch without samples")
            return samples, tensors, structure
        return None

    def take(self) -> list[Settings] | None:
        self.limit = None if self.limit is None else self.limit - 1
        with self._listener.keeping_errors():
            return self.groups_for(self.waiting.pop(0) if self.waiting else None)
        return None

    def example(self) -> str:
        with self._listener.keeping_errors():
            batch = self._run.backend.columns.adapt(self.waiting[0])
            samples = self._run.eager.samples(batch)
            return encode(_first_rows(batch, samples))
        return ""

    def convert(self, example: str, samples: int) -> bool:
        run = self._run
        with self._listener.keeping_errors():
            like = self.waiting[0] if self.waiting else run.converted.graphs.example
            batch = _with_samples(decode(example, "batch"), samples, like)
            return run.converted.graphs.select(self._purpose, batch, run.plan, sets_graphs=run.leads)
        return False

    def keep_positions(self, states: list[str]) -> None:
        self._other_positions = states[1:]

    def report_reading_alone(self, copy_differs: bool) -> None:
        with self._listener.keeping_errors():
            if copy_differs:
                raise invalid(_DIFFERENT_DATA)

    def _note_single_reader(self) -> None:
        if self._run.has_noted_single_reader or self._batches.is_indexed:
            return
        self._run.has_noted_single_reader = True
        processes = self._batches.reading.processes
        self._listener.console.note(
            "process 0 reads all batches and sends the others their rows, because the data is a stream. "
            f"For each process to read its own, divide the batch size by {processes}, and use a DataLoader "
            f'with DistributedSampler(dataset, {processes}, rank), or sharded data with batches="local"'
        )

    def _open(self, epoch: int, read: Callable[[], Iterator[object]]) -> None:
        self._has_restored_early = False
        if self.has_begun:  # an epoch that was cut short
            self.waiting = []
        self._iterator, self._epoch, self._can_read = iter(()), epoch, False
        with self._listener.keeping_errors(may_hang=True):
            self._iterator, self._can_read = map(copy_batch, read()), True


def _first_rows(part: object, samples: int) -> tuple[str, object]:
    """Encodes a batch's first rows as nested pairs of a kind and plain values, which load safely."""
    if isinstance(part, Tensor):
        has_rows = part.layout == torch.strided and part.shape[:1] == (samples,)
        return ("rows", part[:_EXAMPLE_SAMPLES].detach().cpu().clone()) if has_rows else ("value", part.cpu())
    if isinstance(part, Mapping):
        return "dict", {key: _first_rows(item, samples) for key, item in part.items()}
    if isinstance(part, list | tuple):
        return "list" if isinstance(part, list) else "tuple", [_first_rows(item, samples) for item in part]
    if part is None or type(part) in (bool, int, float, str):
        return "value", part
    if isinstance(part, str):  # a hidden text column
        return "value", ["text"]
    raise invalid(f"a batch holds a {type(part).__name__}; convert it to a tensor")


def _with_samples(pair: tuple[str, Any], samples: int, like: Any) -> object:
    """Decodes such pairs, with the rows repeated. Named tuples get their classes from ``like``."""
    kind, content = pair
    if kind == "rows":
        return content[torch.arange(samples) % len(content)]
    if kind == "value":
        return content
    if kind == "dict":
        entries = like if isinstance(like, Mapping) else {}
        return {key: _with_samples(item, samples, entries.get(key)) for key, item in content.items()}
    if not isinstance(like, list | tuple) or len(like) != len(content):
        like = [None] * len(content)
    items = [_with_samples(item, samples, other) for item, other in zip(content, like, strict=True)]
    return type(like)(*items) if hasattr(like, "_fields") else items if kind == "list" else tuple(items)
