"""Matches and replaces patterns in a list of nodes."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from ...ir import half
from ...ir.graph import Argument, Node, Operator, Value, bind, needed, readers
from ...ir.sizes import Shape

FULL_PRECISION = (torch.float32, torch.float64)
FLOATS = (*FULL_PRECISION, *half.DTYPES)


def is_number(argument: Argument) -> bool:
    return type(argument) in (int, float)


def is_last_dim(dim: int, value: Value) -> bool:
    return dim in (-1, len(value.shape) - 1)


class Rewriter:
    """Rewrites a layer's nodes without modifying them or their values, which the trace shares.

    A replaced result keeps its ``Value``, whose ``node`` is still the traced one.
    """

    def __init__(self, nodes: Sequence[Node], outputs: Sequence[Value]) -> None:
        self._original, self._outputs = nodes, outputs
        self._readers = readers(nodes)
        self._nodes: list[Node] = []
        self._producers: dict[Value, Node] = {}

    def run(self, rules: Sequence[Callable[["Rewriter", Value], None]]) -> list[Node]:
        """Shows each rule the first result of each node, which it may ``replace``."""
        if any(node.name.startswith("as_strided") for node in self._original):
            return list(self._original)  # fused operators choose their own strides
        for node in self._original:
            self._append(node)
            for rule in rules:
                rule(self, node.results[0])
        current = [node for node in self._nodes if self._producers[node.results[0]] is node]
        return needed(current, self._outputs)

    def producer(self, value: Argument, *names: str) -> Node | None:
        """Returns the node that computes the value, if it has one of these operators.

        A pattern does not reach into a region without autocast, whose dtype the fused operator would lose.
        """
        node = self._producers.get(value) if isinstance(value, Value) else None
        if not node or (self._nodes[-1].allows_autocast and not node.allows_autocast):
            return None
        return node if node.name in names else None

    def has_one_use(self, value: Value) -> bool:
        return len(self._readers[value]) + self._outputs.count(value) == 1

    def operands(self, value: Argument, name: str) -> Iterator[tuple[Any, Any]]:
        """Yields the operands of a plain ``add`` or ``mul``, in both orders."""
        node = self.producer(value, name)
        if node and node.named.get("alpha", 1) == 1:
            yield node.args[0], node.args[1]
            yield node.args[1], node.args[0]

    def base(self, power: Argument, exponent: float) -> Value | None:
        node = self.producer(power, "pow")
        return node.args[0] if node and node.args[1] == exponent else None

    def uncloned(self, value: Value) -> Value:
        while node := self.producer(value, "clone"):
            value = node.args[0]
        return value

    def unscaled(self, value: Value) -> tuple[Value, float]:
        """Splits the value into a tensor and a constant factor."""
        value = self.uncloned(value)
        node = self.producer(value, "mul", "div")
        if not node or len(node.args) != 2 or not is_number(node.args[1]) or not node.args[1]:
            return value, 1.0
        if getattr(node.args[0], "dtype", None) != value.dtype:
            return value, 1.0
        source, factor = self.unscaled(node.args[0])
        return source, factor * node.args[1] if node.name == "mul" else factor / node.args[1]

    def emit(
        self, op: Operator, dtype: torch.dtype, shape: Shape, /, *args: Argument, **kwargs: Argument
    ) -> Value:
        result = Value(dtype, shape)
        self.replace([result], op, *args, **kwargs)
        return result

    def replace(self, results: Sequence[Value], op: Operator, /, *args: Argument, **kwargs: Argument) -> None:
        last = self._nodes[-1]
        node = Node(
            op, bind(op, args, kwargs), [], last.scope, last.function, allows_autocast=last.allows_autocast
        )
        node.set_outputs(list(results))
        for result in results:
            result.node = result.node or node
        self._append(node)

    def _append(self, node: Node) -> None:
        self._nodes.append(node)
        self._producers.update(dict.fromkeys(node.results, node))
