"""Repeats process 0's reading in another process, for data that cannot be read in parts.

A collate function may pad or mix across the batch, so each process collates all of it, with process 0's
random numbers. The native trainer compares the copies, and uses none that differs.
"""

import itertools
from collections.abc import Iterator

from ..._convert.module.batch import copy_batch
from .data import Batches
from .data_sources import DataGenerators


def can_copy(batches: Batches) -> bool:
    """Whether every process can read the data. A second reader of a stream might take away samples."""
    return batches.reading.mode == "global" and batches.is_indexed


def read_copies(batches: Batches, epoch: int, skipped: int, position: str) -> Iterator[object]:
    """Yields the batches that follow process 0's ``position``, without advancing any generator here."""
    generators = DataGenerators(batches.data, batches.collate)
    with generators.restoring():
        batches.position.restore(position)
        rest = batches.epoch(epoch, skipped)
        states = generators.get()
    while True:
        with generators.restoring():
            generators.set(states)
            found = list(itertools.islice(rest, 1))
            states = generators.get()
        if not found:
            return
        yield copy_batch(found[0])
