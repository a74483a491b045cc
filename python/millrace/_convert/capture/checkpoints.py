"""Finds the activation checkpoints that change a pass's result.

A trace calls a checkpointed function directly. PyTorch runs it again in each backward pass, with its updates
of buffers, and a reentrant checkpoint gives it no gradient unless an argument needs one.
"""

import contextlib
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

import torch

from ... import _torch
from ..ir.graph import Node, Value, carries_gradient, dependents
from .tracer import Tracer

_UPDATES = "it updates a buffer within an activation checkpoint, which repeats that update"
_DETACHED = "no argument of its reentrant checkpoint needs a gradient, so the weights inside get none"


class CheckpointedUpdates(NamedTuple):
    """The names of the buffers that a checkpointed function updates, and of the sources that it reads.

    ``has_side_output``: a result's gradient can pass through the function, but through none of its norms.
    """

    updates: list[str]
    reads: set[str]
    has_side_output: bool = False


class CheckpointFinder:
    """Finds the checkpoints with updates. A nested one is also a part of those around it."""

    def __init__(self, tracer: Tracer) -> None:
        self._found: list[tuple[list[str], list[Node]]] = []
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
            self._found.append((updates, self._recorder.nodes[first:]))

    def found(self, differentiable: Collection[Value]) -> list[CheckpointedUpdates]:
        """Takes the results that need a gradient."""

        def reached(nodes: Iterable[Node]) -> set[Value]:
            results = (value for node in filter(carries_gradient, nodes) for value in node.results)
            return dependents(self._recorder.nodes, results, carries_gradient).intersection(differentiable)

        return [
            CheckpointedUpdates(
                updates,
                {value.name for node in nodes for value in node.inputs if value.node is None},
                reached(nodes) > reached(node for node in nodes if "batch_norm" in node.name),
            )
            for updates, nodes in self._found
        ]

    def note_detached(self) -> None:
        self._tracer.effects.add(self._recorder.reject(_DETACHED, "set use_reentrant=False"))

    def _buffers(self) -> dict[str, tuple[int, int]]:
        """Identifies each buffer, and its value if the pass has computed that."""
        found = {}
        for name, (namespace, key) in self._places.items():
            buffer = namespace.get(key)
            value = (
                self._recorder.value(buffer) if buffer is not None and self._recorder.knows(buffer) else None
            )
            found[name] = id(buffer), id(value) if value and value.node else 0
        return found
