"""Drives a conversion, for ``parallelize``, ``Trainer`` and ``convert`` alike.

1. ``for_devices`` tries each view of the model's devices.
2. ``first_correct`` traces with open sizes, and then with fixed ones.
3. A ``GraphBuilder`` looks in the cache. Otherwise it divides the batch, cuts layers, writes their graphs and
   checks them, and then tries a whole batch. Cached graphs are checked in every run.

``calls`` and ``steps`` each supply a ``Traceable`` and a ``GraphBuilder``.
"""

import abc
import contextlib
import gc
import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any, ClassVar, TypeVar

import torch
from torch.nn import Module

from .. import _torch
from . import cache
from .capture.tracer import Traceable, TraceError
from .check.check import Mismatch
from .check.for_devices import Attempt, first_that_converts
from .ir.model_format import LayerEntry
from .ir.trace import Trace
from .module import autocast, host
from .passes import pipeline
from .passes.backward import Differentiator
from .passes.cuts import Layer
from .passes.rows.known import bias_tables
from .passes.sequence import add_sequence_graphs
from .passes.shares import MicrobatchProgram
from .rejection import module_name

_NEVER = 1 << 30  # as a threshold of the garbage collector

_T = TypeVar("_T")

CacheEntry = dict[str, Any]
"""A ``manifest``, and whatever else a builder keeps with it."""


@contextlib.contextmanager
def converting() -> Iterator[None]:
    """Suspends the caller's modes, and its hooks for saved tensors, which count what is saved."""
    with _torch.without_saved_tensors_hooks(), contextlib.ExitStack() as stack:
        # A full collection visits every object of PyTorch and the model's libraries.
        if (thresholds := gc.get_threshold())[2] != _NEVER:  # or another conversion will restore them
            stack.callback(gc.set_threshold, *thresholds)
            gc.set_threshold(*thresholds[:2], _NEVER)
        stack.enter_context(torch.inference_mode(False))
        stack.enter_context(autocast.suspended())
        stack.enter_context(torch.autograd.set_detect_anomaly(False))
        yield


@contextlib.contextmanager
def rejecting() -> Iterator[None]:
    """Turns a failed trace or check into the error that the user sees."""
    try:
        yield
    except (TraceError, Mismatch) as error:
        raise error.rejection from error.__cause__


def for_devices(
    model: Module,
    given: object,
    convert: Callable[[Attempt | None], _T],
    device: torch.device | None = None,
    keeps_kernels: bool = False,
) -> _T:
    """Calls ``convert`` with the views of the GPUs that will run the model, or with None for the CPU.

    ``given`` holds the call's tensors. ``device`` is the GPU of weights that are still on the CPU.
    """
    if device is None and not host.uses_device(model, _torch.tree_leaves(given)):
        return convert(None)
    return first_that_converts(model, device or torch.device("cpu"), convert, keeps_kernels)


def first_correct(
    task: Traceable,
    trace: Callable[[bool], Trace],
    build: Callable[[Trace], _T],
    on_failure: Callable[[TraceError | Mismatch, bool], None],
) -> _T | None:
    """Builds from a trace with symbolic lengths, or else from one with fixed lengths.

    Returns None if both fail. ``trace`` is told whether the lengths are symbolic, and ``on_failure`` whether
    another attempt follows.
    """
    for is_symbolic in (True, False):
        try:
            return build(trace(is_symbolic))
        except (TraceError, Mismatch) as error:
            if isinstance(error, Mismatch):
                task.unread.clear()  # a stand-in may have led the model to another branch
                task.reuses_blocks = False  # equal blocks may differ in a way that no guard sees
            retries = is_symbolic and not (isinstance(error, TraceError) and error.reads_batch_size)
            on_failure(error, retries)
            if not retries:
                break
    return None


@contextlib.contextmanager
def deleting_on_mismatch(trace_key: str) -> Iterator[None]:
    """Deletes all that the cache holds for a trace if a comparison fails."""
    try:
        yield
    except Mismatch:
        cache.delete(trace_key)
        raise


class GraphBuilder(abc.ABC):
    """Turns a trace into checked graphs. Subclasses say how to divide, write and compare them.

    ``trace`` has the present tensors. The layers are cut as those of ``like``, if it has any.
    """

    differentiator: ClassVar[type[Differentiator]] = Differentiator  # for the parts of a sequence

    def __init__(self, trace: Trace, splits_sequence: bool, like: Sequence[LayerEntry] = ()) -> None:
        self._to_cut, self._splits_sequence, self._like = trace, splits_sequence, like

    def build(self, trace_key: str, purpose: object) -> CacheEntry:
        """Returns the cache's entry if it passes its check, or else a new one. Raises ``Mismatch``.

        ``purpose`` must hold all else that decides the graphs, such as their outputs and ``like``.
        """
        name = cache.entry_of(trace_key, [purpose, self._splits_sequence, bias_tables(self._to_cut)])
        stored: CacheEntry | None = cache.load(name)
        if stored is not None:
            with contextlib.suppress(Mismatch):
                self._check(stored)
                return stored
            cache.delete(name)
        entry: CacheEntry = json.loads(json.dumps(self._divided_if_correct()))  # as a later run will load it
        cache.store(name, entry)
        return entry

    def _divided_if_correct(self) -> CacheEntry:
        """Builds for a divided batch, or for a whole one if dividing changes the results."""
        program = self._program("")
        try:
            return self._checked(program)
        except Mismatch as error:
            if program.why_undivided or not self._divides():
                raise
            reason = (
                f"{self._name_of(error.path)} depends on other samples: when the batch is divided, {error}"
            )
        return self._checked(self._program(reason))

    def _checked(self, program: MicrobatchProgram) -> CacheEntry:
        layers = pipeline.layers_of(self._to_cut, program, self._like)
        entry = self._write(program, layers)
        self._check_new(entry, program, layers)
        if self._splits_sequence:
            add_sequence_graphs(entry["manifest"], self._to_cut, program, self._like, self.differentiator)
        return entry

    def _divides(self) -> bool:
        """Whether the check divides the batch, so that a whole one may pass where that fails."""
        return True

    def _name_of(self, path: str) -> str:
        """Names the place of a mismatch."""
        return module_name(path)

    @abc.abstractmethod
    def _program(self, why_undivided: str) -> MicrobatchProgram:
        """Returns what one microbatch computes. Given a reason, that is the whole batch."""

    @abc.abstractmethod
    def _write(self, program: MicrobatchProgram, layers: Sequence[Layer]) -> CacheEntry: ...

    @abc.abstractmethod
    def _check(self, entry: CacheEntry) -> None:
        """Compares the graphs as a whole with their reference. Raises ``Mismatch``."""

    def _check_new(self, entry: CacheEntry, program: MicrobatchProgram, layers: Sequence[Layer]) -> None:
        """Checks graphs that were just written. A subclass may also compare each layer."""
        self._check(entry)
