"""Updates batch norm's statistics again in the backward pass, as an activation checkpoint does in PyTorch.

A recomputation sees the same batch, so its update follows from the first one without any activations.
"""

from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ... import _torch
from ..._convert.capture.checkpoints import CheckpointedUpdates
from ..._convert.ir.graph import Value, aten, carries_gradient, dependents, needed, readers
from ..._convert.ir.trace import Trace
from .variant import Variant


class Recomputed(NamedTuple):
    """The batch norms of one checkpoint. An update keeps the share ``decays`` of each buffer's old value."""

    decays: dict[str, float]
    sources: dict[Value, set[Value]]  # by each norm's output, the leaves before it and in the checkpoint


def recomputed_statistics(
    variant: Variant, checkpoints: Iterable[CheckpointedUpdates]
) -> list[Recomputed] | None:
    """Returns None if they update anything but batch norms that get a gradient, or a buffer twice.

    So it does for a side output, whose backward pass repeats a checkpoint only if it reads a saved tensor.
    """
    trace, found, seen = variant.computation.trace, [], set[str]()
    uses, flows = readers(trace.nodes), dependents(trace.nodes, variant.leaves, carries_gradient)
    for checkpoint in checkpoints:
        own, read = Recomputed({}, {}), {leaf for leaf in variant.leaves if leaf.name in checkpoint.reads}
        for name in checkpoint.updates:
            old, new = trace.sources.get(name), trace.updates.get(name)
            node = new.node if new else None
            if name in seen or old is None or new is None or node is None or uses[old] != [node] or uses[new]:
                return None
            seen.add(name)
            if node.name == "add" and node.args[1:] == [1, 1] and old.dtype == torch.int64:
                own.decays[name] = 1  # the count of batches
            elif node.op is aten._native_batch_norm_legit_functional.default and node.results[0] in flows:
                own.decays[name] = 1 - node.named["momentum"]
                own.sources[node.results[0]] = read | _leaves_before(trace, node.results[0], variant.leaves)
            else:
                return None
        if checkpoint.has_side_output or not own.sources:
            return None
        found.append(own)
    return found


def _leaves_before(trace: Trace, value: Value, leaves: Collection[Value]) -> set[Value]:
    nodes = needed(list(filter(carries_gradient, trace.nodes)), [value])
    return {each for node in nodes for each in node.inputs}.intersection(leaves)


class SecondUpdates:
    """Repeats one call's updates. Make it before the call, and then call ``note_first``."""

    def __init__(self, variant: Variant, checkpoints: list[Recomputed], tensors: dict[str, Tensor]) -> None:
        self._variant, self._checkpoints = variant, checkpoints
        self._decays = {name: decay for each in checkpoints for name, decay in each.decays.items()}
        self._buffers = {name: tensors[name].data for name in self._decays}
        self._terms = {name: self._buffers[name] * -decay for name, decay in self._decays.items()}
        self._passes = [-1] * len(checkpoints)  # the backward pass that has last repeated each

    def note_first(self) -> None:
        for name, term in self._terms.items():
            term.add_(self._buffers[name])

    def __call__(self, seeds: Collection[Value], wanted: Collection[Value]) -> None:
        """Updates the buffers of the checkpoints between these outputs and the ``wanted`` leaves."""
        task = _torch.current_graph_task_id()
        for index, checkpoint in enumerate(self._checkpoints):
            reached = self._variant.reached(checkpoint.sources, seeds)
            if self._passes[index] != task and any(
                checkpoint.sources[each].intersection(wanted) for each in reached
            ):
                self._passes[index] = task
                for name, decay in checkpoint.decays.items():
                    self._buffers[name].mul_(decay).add_(self._terms[name])


class _Saves(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, tensor: Tensor) -> Tensor:
        ctx.save_for_backward(tensor)
        return tensor.clone()


class Recomputation:
    """Makes a checkpoint around a call repeat it, although the workers save no tensor through its hooks."""

    def __init__(self) -> None:
        self._saver: Any = _Saves.apply(torch.empty(0, device="cpu", requires_grad=True))
        self._pass = -1

    def __call__(self, seeds: Collection[Value], wanted: Collection[Value]) -> None:
        if self._saver is not None and self._pass != (task := _torch.current_graph_task_id()):
            self._pass, _ = task, self._saver.grad_fn.saved_tensors
            self._saver = self._saver if _torch.keeps_graph() else None
