"""Finds the activation checkpoints that change a pass's result.

A trace calls a checkpointed function directly. PyTorch runs it again in each backward pass, with its updates
of buffers, and a reentrant checkpoint gives it no gradient unless an argument needs one.
"""

import contextlib
from collections.abc import Iterator
from typing import NamedTuple

import torch

from ... import _torch
from .tracer import Tracer

_UPDATES = "it updates a buffer within an activation checkpoint, which repeats that update"
_DETACHED = "no argument of its reentrant checkpoint needs a gradient, so the weights inside get none"


class CheckpointedUpdates(NamedTuple):
    """The names of the buffers that a checkpointed function updates, and of the sources that it reads."""

    updates: list[str]
    reads: set[str]


class CheckpointFinder:
    """``found`` has the checkpoints with updates. A nested one is also a part of those around it."""

    def __init__(self, tracer: Tracer) -> None:
        self.found: list[CheckpointedUpdates] = []
        self._tracer, self._recorder = tracer, tracer.recorder
        self._places = {
            f"{path}.{name}".lstrip("."): (_torch.buffers(module), name)
            for path, module in tracer.task.model.named_modules()
            for name in _torch.buffers(module)
        }

    @contextlib.contextmanager
    def around_function(self) -> Iterator[None]:
        before, first, is_repeated = self._buffers(), len(self._recorder.nodes), torch.is_grad_enabled()
        yield
        updates = [name for name, now in self._buffers().items() if now != before[name]]
        if updates and is_repeated:
            if not self._tracer.task.is_called_by_python:
                self._tracer.effects.add(self._recorder.reject(_UPDATES, "set recompute in its place"))
            inputs = (value for node in self._recorder.nodes[first:] for value in node.inputs)
            self.found.append(
                CheckpointedUpdates(updates, {value.name for value in inputs if value.node is None})
            )

    def note_detached(self) -> None:
        self._tracer.effects.add(self._recorder.reject(_DETACHED, "set use_reentrant=False"))

    def _buffers(self) -> dict[str, tuple[int, int]]:
        """Identifies each buffer, and its value if the pass has computed that."""
        found = {}
        for name, (holder, key) in self._places.items():
            buffer = holder.get(key)
            value = (
                self._recorder.value(buffer) if buffer is not None and self._recorder.knows(buffer) else None
            )
            found[name] = id(buffer), id(value) if value and value.node else 0
        return found
