"""Saves, applies and turns off ``torch.autocast`` during conversion.

Autocast casts an operator's arguments before the recorder sees them, so a trace holds PyTorch's own casts
as ordinary nodes. Only the model's code may therefore run with the script's ``Settings``. Whatever runs a
trace again does so with autocast ``disabled``.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator

import torch

from ... import _torch
from . import device_autocast, threads
from .guards import refill

_DEVICE_TYPES = [kind for kind in _torch.autocast_devices() if kind != device_autocast.SPARE]

Settings = tuple[tuple[bool, torch.dtype], ...]
"""Whether autocast is on, and its dtype, for each device type."""


class _Suspension(threading.local):
    suspended: Settings | None = None


_thread = _Suspension()


def settings() -> Settings:
    return tuple(
        [(_torch.is_autocast_enabled(kind), _torch.get_autocast_dtype(kind)) for kind in _DEVICE_TYPES]
    )


def _set(wanted: Settings) -> None:
    for kind, (is_enabled, dtype) in zip(_DEVICE_TYPES, wanted, strict=True):
        _torch.set_autocast_enabled(kind, is_enabled)
        _torch.set_autocast_dtype(kind, dtype)
    device_autocast.update()


@contextlib.contextmanager
def applied(wanted: Settings) -> Iterator[None]:
    before = settings()
    _set(wanted)
    try:
        yield
    finally:
        _set(before)


def disabled() -> contextlib.AbstractContextManager[object]:
    """Turns autocast off for all device types."""
    return _torch.DisableAutocast()  # type: ignore[no-any-return]


@contextlib.contextmanager
def suspended() -> Iterator[None]:
    """Turns autocast off, but lets ``of_script`` still return the script's settings."""
    outer, _thread.suspended = _thread.suspended, of_script()
    try:
        with disabled():
            yield
    finally:
        _thread.suspended = outer


def of_script() -> Settings:
    return _thread.suspended or settings()


@contextlib.contextmanager
def isolated() -> Iterator[None]:
    """Turns off autocast's cache of weight casts, also in regions that the model enters.

    The cache would hand a trace's fake casts to the script, and the script's real ones to a trace.
    A ``torch.autocast`` object that the model keeps is left unchanged, so entering it is no side effect.
    """
    attributes: list[dict[str, object]] = []

    def enter(region: torch.autocast, original: Callable[..., object] = torch.autocast.__enter__) -> object:
        attributes.append(dict(vars(region)))
        return original(region)

    def leave(
        region: torch.autocast, *exception: object, original: Callable[..., object] = torch.autocast.__exit__
    ) -> object:
        result = original(region, *exception)
        refill(vars(region), attributes.pop())
        return result

    was_enabled = torch.is_autocast_cache_enabled()
    torch.set_autocast_cache_enabled(False)
    try:
        with (
            threads.replaced(torch, "set_autocast_cache_enabled", lambda is_enabled: None),
            threads.replaced(torch.autocast, "__enter__", enter),
            threads.replaced(torch.autocast, "__exit__", leave),
            device_autocast.redirected(),
        ):
            yield
    finally:
        torch.set_autocast_cache_enabled(was_enabled)
