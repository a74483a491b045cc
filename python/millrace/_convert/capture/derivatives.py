"""Differentiates single nodes of a trace, to learn what their backward passes assume and read.

Backward graphs are built later, from finished layers, when the trace's guards are already in use.
"""

import contextlib
from collections.abc import Collection, Iterable, Sequence

import torch

from ..ir import sizes, traits
from ..ir.graph import Node, Value, carries_gradient, dependents, needed, replay
from ..ir.traits import Trait
from ..rejection import unsupported
from .recorder import Recorder
from .symbolic import Symbols


def inspect_backward(recorder: Recorder, nodes: Sequence[Node], outputs: Iterable[Value]) -> None:
    """Adds the backward pass's guards to the recorder's. Raises if it reads memory that was overwritten."""
    varying = dependents(nodes, recorder.gradient_sources(), carries_gradient)
    stale = dependents(nodes, recorder.overwritten, lambda node: node.op.is_view)
    flowing, seen = set(outputs), set[str]()
    for node in filter(carries_gradient, reversed(nodes)):
        if flowing.isdisjoint(node.results) or varying.isdisjoint(node.inputs):
            continue
        flowing.update(node.inputs)
        for size in {size for value in node.results for size in value.shape if isinstance(size, tuple)}:
            recorder.symbols.keep_if_degenerate(size)
        if not node.op.is_view and not stale.isdisjoint([*node.inputs, *node.results]):
            if not stale.isdisjoint(_saved_values(node, varying, recorder.symbols)):
                reason = f"it writes through `.data` into a tensor that the gradient of {node.name} reads"
                raise unsupported(node.path, reason, "compute a new tensor instead")
        elif traits.has(node.op, Trait.CASES) and node.name != "slice":  # its gradient has no cases
            form = repr([node.op, node.args, [value in varying for value in node.inputs]])
            if form not in seen:
                seen.add(form)
                _saved_values(node, varying, recorder.symbols)


def _saved_values(node: Node, varying: Collection[Value], symbols: Symbols) -> set[Value]:
    """Finds the inputs and results that the node's backward pass reads; all of them if that is unknown."""
    values = {*node.inputs, *node.results}
    if any(sizes.depends_on_data(value.shape) for value in values):
        return values
    recorder = Recorder(symbols)
    fakes = {value: recorder.given(Value(value.dtype, value.shape)) for value in node.inputs}
    leaves = [
        fakes[value].requires_grad_() for value in fakes if value.is_differentiable and value in varying
    ]
    with contextlib.suppress(Exception), recorder, torch.enable_grad():  # building the layer reports it
        replay([node], fakes, symbols.size)
        count = len(recorder.nodes)
        roots = [value for value in node.results if fakes[value].requires_grad]
        seeds = [recorder.given(Value(value.dtype, value.shape)) for value in roots]
        found = torch.autograd.grad([fakes[value] for value in roots], leaves, seeds, allow_unused=True)
        backward = needed(
            recorder.nodes[count:], [recorder.value(each) for each in found if each is not None]
        )
        read = {value for step in backward for value in step.inputs}
        return {value for value in values if recorder.value(fakes[value]) in read}
    return values
