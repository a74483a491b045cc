"""Drives a conversion, for ``parallelize``, ``Trainer`` and ``convert`` alike.

It tries each view of the model's devices, then open and fixed sizes, then a divided and a whole batch. It
caches what it builds, and checks that in every run. The callers say how to trace, and what to build.
"""

import contextlib
import gc
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import torch
from torch.nn import Module

from .. import _torch
from . import cache
from .capture.tracer import Traceable, TraceError
from .check.check import Mismatch
from .check.for_devices import Attempt, first_that_converts
from .ir.trace import Trace
from .module import autocast, host
from .passes.shares import MicrobatchProgram
from .rejection import module_name

_NEVER = 1 << 30  # as a threshold of the garbage collector

_T = TypeVar("_T")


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


def divided_if_correct(
    divide: Callable[[str], MicrobatchProgram],
    checked: Callable[[MicrobatchProgram], _T],
    reason: str = "",
    name_of: Callable[[str], str] = module_name,
) -> _T:
    """Builds and checks a program. If dividing the batch changes its results, builds an undivided one.

    ``divide`` takes a reason not to divide, which is empty at first unless the caller knows one.
    """
    program = divide(reason)
    try:
        return checked(program)
    except Mismatch as error:
        if program.why_undivided:
            raise
        reason = f"{name_of(error.path)} depends on other samples: when the batch is divided, {error}"
    return checked(divide(reason))


@contextlib.contextmanager
def deleting_on_mismatch(trace_key: str) -> Iterator[None]:
    """Deletes all that the cache holds for a trace if a comparison fails."""
    try:
        yield
    except Mismatch:
        cache.delete(trace_key)
        raise


def cached(name: str, build: Callable[[], Any], check: Callable[[Any], None]) -> Any:
    """Returns the cache's entry if it passes ``check``. Otherwise ``build`` makes and checks a new one."""
    if (stored := cache.load(name)) is not None:
        with contextlib.suppress(Mismatch):
            check(stored)
            return stored
        cache.delete(name)
    cache.store(name, result := build())
    return result
