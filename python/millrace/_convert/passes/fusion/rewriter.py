"""Matches and replaces patterns in a list of nodes."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch

from ...ir.graph import Node, Value, bind, leaves, needed
from ...ir.sizes import Expr

FULL_PRECISION = (torch.float32, torch.float64)


def is_number(argument: Any) -> bool:
    return type(argument) in (int, float)


def is_last_dim(dim: int, value: Value) -> bool:
    return dim in (-1, len(value.shape) - 1)


class Rewriter:
    """Layers share nodes and values with the trace, so neither is modified.

    A replaced result keeps its ``Value``, whose ``node`` is still the traced one.
    """

    def __init__(self, nodes: Sequence[Node], outputs: Sequence[Value]) -> None:
        self._original, self._outputs = nodes, outputs
        read = leaves([outputs, [node.args for node in nodes]])
        self._uses = Counter(leaf for leaf in read if isinstance(leaf, Value))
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

    def producer(self, value: Any, *names: str) -> Node | None:
        """The node that computes the value, if it has one of these operators.

        A pattern does not reach into a region without autocast, whose dtype the fused operator would lose.
        """
        node = self._producers.get(value) if isinstance(value, Value) else None
        if not node or (self._nodes[-1].allows_autocast and not node.allows_autocast):
            return None
        return node if node.name in names else None

    def has_one_use(self, value: Value) -> bool:
        return self._uses[value] == 1

    def operands(self, value: Any, name: str) -> Iterator[tuple[Any, Any]]:
        """Of a plain ``add`` or ``mul``, in both orders."""
        node = self.producer(value, name)
        if node and node.named.get("alpha", 1) == 1:
            yield node.args[0], node.args[1]
            yield node.args[1], node.args[0]

    def base(self, power: Any, exponent: float) -> Value | None:
        node = self.producer(power, "pow")
        return node.args[0] if node and node.args[1] == exponent else None

    def uncloned(self, value: Value) -> Value:
        while node := self.producer(value, "clone"):
            value = node.args[0]
        return value

    def unscaled(self, value: Value) -> tuple[Value, float]:
        """The value as a tensor times a constant."""
        value = self.uncloned(value)
        node = self.producer(value, "mul", "div")
        if not node or len(node.args) != 2 or not is_number(node.args[1]) or not node.args[1]:
            return value, 1.0
        if getattr(node.args[0], "dtype", None) != value.dtype:
            return value, 1.0
        source, factor = self.unscaled(node.args[0])
        return source, factor * node.args[1] if node.name == "mul" else factor / node.args[1]

    def emit(self, op: Any, dtype: torch.dtype, shape: Iterable[Expr], /, *args: Any, **kwargs: Any) -> Value:
        result = Value(dtype, tuple(shape))
        self.replace([result], op, *args, **kwargs)
        return result

    def replace(self, results: Sequence[Value], op: Any, /, *args: Any, **kwargs: Any) -> None:
        last = self._nodes[-1]
        node = Node(
            op, bind(op, args, kwargs), [], last.scope, last.function, allows_autocast=last.allows_autocast
        )
        node.outputs = list(results)
        for result in results:
            result.node = result.node or node
        self._append(node)

    def _append(self, node: Node) -> None:
        self._nodes.append(node)
        self._producers.update(dict.fromkeys(node.results, node))
