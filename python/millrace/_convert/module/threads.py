"""Keeps what a conversion changes in the interpreter away from the script's other threads."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from torch.nn.modules import module as modules

from ... import _torch
from ..._errors import Error

_WAIT_S = 3600
_converting = threading.RLock()


@contextlib.contextmanager
def one_at_a_time() -> Iterator[None]:
    """Two conversions at once would restore each other's patches."""
    if not _converting.acquire(timeout=_WAIT_S):
        raise Error(f"another thread has been converting a model for {_WAIT_S} s", code="timeout")
    try:
        yield
    finally:
        _converting.release()


@contextlib.contextmanager
def replaced(owner: Any, name: str, function: Callable[..., Any]) -> Iterator[None]:
    """Other threads still call the original function or method."""
    original, thread = getattr(owner, name), threading.get_ident()

    def either(*args: Any, **kwargs: Any) -> Any:
        return (function if threading.get_ident() == thread else original)(*args, **kwargs)

    setattr(owner, name, either)
    try:
        yield
    finally:
        setattr(owner, name, original)


@dataclass
class _Hook:
    function: Callable[[modules.Module], None]
    thread: int

    def __call__(self, module: modules.Module, *_: Any) -> None:
        if threading.get_ident() == self.thread:
            self.function(module)


@contextlib.contextmanager
def around_modules(before: Callable[[Any], None], after: Callable[[Any], None]) -> Iterator[None]:
    """Both get each module that this thread calls."""
    with (
        modules.register_module_forward_pre_hook(_Hook(before, threading.get_ident())),
        modules.register_module_forward_hook(_Hook(after, threading.get_ident())),
    ):
        yield


def has_global_hooks() -> bool:
    """Whether the script has registered a hook for all modules."""
    return not all(isinstance(hook, _Hook) for hooks in _torch.GLOBAL_HOOKS for hook in hooks.values())
