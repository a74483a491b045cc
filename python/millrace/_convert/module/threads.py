"""Keeps what a conversion changes in the interpreter away from the script's other threads."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from torch.nn import Module
from torch.nn.modules import module as modules

from ... import _torch
from ..._errors import Error

_WAIT_S = 3600
_converting = threading.RLock()


@contextlib.contextmanager
def one_at_a_time() -> Iterator[None]:
    """Waits until no other thread converts, because two conversions would undo each other's patches."""
    if not _converting.acquire(timeout=_WAIT_S):
        raise Error(f"another thread has been converting a model for {_WAIT_S} s", code="timeout")
    try:
        yield
    finally:
        _converting.release()


@contextlib.contextmanager
def replaced(owner: object, name: str, function: Callable[..., object]) -> Iterator[None]:
    """Replaces a function or method for this thread. Other threads still call the original."""
    original, thread = getattr(owner, name), threading.get_ident()

    def either(*args: object, **kwargs: object) -> object:
        return (function if threading.get_ident() == thread else original)(*args, **kwargs)

    setattr(owner, name, either)
    try:
        yield
    finally:
        setattr(owner, name, original)


@dataclass
class _ThreadHook:
    function: Callable[[Module], None]
    thread: int

    def __call__(self, module: Module, *_: object) -> None:
        if threading.get_ident() == self.thread:
            self.function(module)


@contextlib.contextmanager
def around_modules(before: Callable[[Module], None], after: Callable[[Module], None]) -> Iterator[None]:
    """Calls ``before`` and ``after`` with each module that this thread calls."""
    with (
        modules.register_module_forward_pre_hook(_ThreadHook(before, threading.get_ident())),
        modules.register_module_forward_hook(_ThreadHook(after, threading.get_ident())),
    ):
        yield


def has_global_hooks() -> bool:
    """Returns whether the script has registered a hook for all modules."""
    return not all(isinstance(hook, _ThreadHook) for hooks in _torch.GLOBAL_HOOKS for hook in hooks.values())
