"""Keeps ``torch.compile`` away from Millrace's own code, and in force for what runs in Python."""

import contextlib
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch.nn import Module

from ... import _torch
from ..._convert.module import state, threads
from ..calls.invocation import Args, Kwargs

Compiled = Callable[..., object]
"""A module's whole call, with its hooks, as the script has compiled it."""


class Bypass:
    """Replaces the ``forward`` of ``torch.compile``'s wrapper, which would inline the module's call."""

    def __init__(self, module: Module, compiled: Compiled) -> None:
        self._module, self.__wrapped__ = module, compiled

    def __call__(self, /, *args: object, **kwargs: object) -> object:
        return self._module(*args, **kwargs)


@torch.compiler.disable(recursive=False)  # type: ignore[no-untyped-call, untyped-decorator]
def resume(callback: Any, function: Compiled, /, *args: object, **kwargs: object) -> object:
    """Calls ``function`` under the compiler that was active where the script called the module."""
    before = _torch.set_eval_frame(callback)
    try:
        return function(*args, **kwargs)
    finally:
        _torch.set_eval_frame(before)


def run_forward(module: Module, compiled: Compiled | None, args: Args, kwargs: Kwargs) -> object:
    """Runs ``forward``, compiled if possible, without the hooks, which the caller is already running."""
    if compiled is None or threads.has_global_hooks():
        return module.forward(*args, **kwargs)
    with contextlib.ExitStack() as stack:
        for name in (name for name in _torch.MODULE_HOOKS if getattr(module, name)):
            stack.enter_context(state.patched(module, name, OrderedDict()))
        return compiled(*args, **kwargs)


def has_compiled_parts(module: Module) -> bool:
    return any(state.uncompiled(part) is not part for part in module.modules())


@torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
def forbids_graph_breaks() -> bool:
    """Whether the script has asked for ``fullgraph``. Call it only while the compiler traces."""
    return _torch.is_fullgraph()
