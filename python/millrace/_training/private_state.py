"""Keeps the name under which earlier releases pickled the hooks of a stale model."""

from .state.private_state import _OwnHook as _Hook  # noqa: F401
