"""Bypasses operators that change no value, in the graphs that autograd has derived."""

from collections.abc import Iterable, Sequence

import torch

from ..ir import half
from ..ir.graph import Node, Value
from .rows.operators import ROW_MOVES


def bypass_identities(nodes: Sequence[Node], outputs: Iterable[Value | None]) -> None:
    """Lets the readers of a product with 1, or of a cast from 16 bits and back, read its source.

    Memory that the graph is given or returns keeps its copies, because the script may modify it.
    """
    if any(node.name.startswith(("as_strided", "view")) for node in nodes):  # a copy changes strides
        return
    owners: dict[Value, Value] = {}
    for node in nodes:
        if node.op.is_view or node.name in ROW_MOVES:
            owners.update(dict.fromkeys(node.results, owners.get(node.args[0], node.args[0])))
    returned = {owners.get(output, output) for output in outputs if output}
    sources: dict[Value, Value] = {}
    for node in nodes:
        if not sources.keys().isdisjoint(node.inputs):
            node.args = node.arguments(sources)
        if source := _identity_source(node):
            owner = owners.get(source, source)
            if owner.node and returned.isdisjoint([owner, *node.results]):
                sources[node.results[0]] = source


def _identity_source(node: Node) -> Value | None:
    """Keeps what may widen a value: under ``train.precision``, one that is traced in float32 has 16 bits."""
    dtype, source = node.results[0].dtype, None
    if node.name == "mul" and type(node.args[1]) in (int, float) and node.args[1] == 1:
        source = node.args[0] if node.allows_autocast and dtype.is_floating_point else None
    elif dtype in half.DTYPES and _is_cast(node) and (first := node.args[0].node) and _is_cast(first):
        source = first.args[0] if first.results[0].dtype in (torch.float32, torch.float64) else None
    return source if isinstance(source, Value) and source.dtype == dtype else None


def _is_cast(node: Node) -> bool:
    return node.name == "_to_copy" and node.named["memory_format"] is None
