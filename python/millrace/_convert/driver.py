"""Drives a conversion, for ``parallelize``, ``Trainer`` and ``convert`` alike.

It tries each view of the model's devices, then open and fixed sizes, and keeps what has passed its checks in
the cache. The callers say how to trace, and what to build from a trace.
"""

from collections.abc import Callable
from typing import Any, TypeVar

import torch
from torch.nn import Module

from .. import _torch
from . import cache
from .capture.tracer import Traceable, TraceError
from .check.check import Mismatch
from .check.for_devices import Attempt, first_that_converts
from .ir.trace import Trace
from .module import host

_T = TypeVar("_T")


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

    Returns None if both fail. ``trace`` and ``on_failure`` are told whether the lengths are symbolic.
    """
    for is_symbolic in (True, False):
        try:
            return build(trace(is_symbolic))
        except (TraceError, Mismatch) as error:
            if isinstance(error, Mismatch):
                task.unread.clear()  # a stand-in may have led the model to another branch
            on_failure(error, is_symbolic)
    return None


def checked_once(key: str, check: Callable[[], Any], may_reuse: bool = True) -> Any:
    """Returns the cached result for this key, or else calls ``check`` and caches its result."""
    result = cache.load(key) if may_reuse else None
    if result is None:
        cache.store(key, result := check())
    return result
