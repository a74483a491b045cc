"""Finds the convolutions whose zeros must be exact. Winograd's algorithm turns them into rounding noise."""

from collections.abc import Collection, Sequence

import torch

from ..ir import traits
from ..ir.graph import Node, Value, dependents
from ..ir.model_format import GraphEntry, NodeEntry
from ..ir.traits import Trait


def mark_exact(nodes: Sequence[Node], weights: Collection[Value]) -> None:
    """Marks those whose result is compared, rounded or divided by, and those with a fixed filter."""
    learned, compared = dependents(nodes, weights), set[Value]()
    for node in reversed(nodes):
        is_compared = not compared.isdisjoint(node.results)
        if node.name == "convolution" and node.results[0].dtype == torch.float32:
            node.is_exact = is_compared or node.named["weight"] not in learned
        if _jumps(node) or (is_compared and not traits.has(node.op, Trait.SHIFT)):
            compared.update(value for value in node.inputs if value.dtype.is_floating_point)
        elif node.name == "div" and isinstance(divisor := node.args[1], Value):
            compared.add(divisor)


def _jumps(node: Node) -> bool:
    if node.name == "_to_copy":
        return not node.results[0].dtype.is_floating_point
    tests_for_nan = node.name in ("eq", "ne") and node.args[0] is node.args[1]
    return traits.has(node.op, Trait.STEP) and not tests_for_nan


def with_exact_convolutions(graph: GraphEntry, source: Sequence[Node]) -> GraphEntry:
    """If ``source`` has a marked node, makes the graph call ``_convolution``, which is libtorch's kernel."""
    if not any(node.is_exact for node in source):
        return graph
    flags = [False, False, True, True]  # benchmark, deterministic, cudnn_enabled and allow_tf32
    nodes: list[NodeEntry] = [
        {**node, "op": "aten::_convolution", "args": [*node["args"], *flags]}
        if node["op"] == "aten::convolution"
        else node
        for node in graph["nodes"]
    ]
    return {**graph, "nodes": nodes}
