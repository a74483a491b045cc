"""Finds the values that follow from the batch without weights, so that every layer can compute them."""

from collections.abc import Iterable, Sequence

import torch

from ...ir import traits
from ...ir.graph import Argument, Node, Operator, Value, aten, bind, flops, map_leaves, needed
from ...ir.sizes import Shape
from ...ir.trace import Trace
from ...ir.traits import Trait
from ...module import stand_ins

_COPIES = {"clone", "detach"}
# Their results are scores or biases, which are far smaller than the numbers that mask a key.
_SCORES = {"addmm", "bmm", "mm", "sigmoid", "tanh"}
_LARGEST_BIAS = 10_000  # in elements and in value


class Known:
    """The set of such values. ``emit`` adds more, and equal computations have one ``canonical`` value."""

    def __init__(self, trace: Trace, nodes: Sequence[Node]) -> None:
        self.producers = {value: node for node in nodes for value in node.results}
        weights = set(trace.weight_values)
        buffers = [value for name, value in trace.sources.items() if name in trace.updates]
        self._unknown = {trace.key, *weights, *buffers, *trace.differentiated}
        self._biases = {trace.sources[name] for name in bias_tables(trace)}
        self._nodes: list[Node] = []
        self._first: dict[str, Node] = {}
        self._canonical: dict[Value, Value] = {}
        for node in nodes:
            if flops(node) or node.is_extension or not self._unknown.isdisjoint(node.inputs):
                self._unknown.update(node.results)
            else:
                self.add(node)

    def __contains__(self, value: Argument) -> bool:
        return isinstance(value, Value) and value not in self._unknown

    def canonical(self, value: Value) -> Value:
        return self._canonical.get(value, value)

    def add(self, node: Node) -> list[Value]:
        self._nodes.append(node)
        self.producers.update(dict.fromkeys(node.results, node))
        args = map_leaves(
            node.args, lambda leaf: (id(self.canonical(leaf)),) if isinstance(leaf, Value) else leaf
        )
        first = self._first.setdefault(repr([node.op, args]), node)
        results = [self.canonical(node.args[0])] if node.name in _COPIES else first.results
        self._canonical.update(zip(node.results, results, strict=True))
        return results

    def emit(
        self, op: Operator, dtype: torch.dtype, shape: Shape, /, *args: Argument, **kwargs: Argument
    ) -> Value:
        return self.add(Node(op, bind(op, args, kwargs), [Value(dtype, shape)]))[0]

    def nodes_for(self, values: Iterable[Value]) -> list[Node]:
        return needed(self._nodes, values)

    def mask_within(self, value: Value | None) -> Value | None:
        """Returns a known attention mask that excludes no more keys than ``value``; None excludes none."""
        if value is None or value.dtype == torch.bool:
            return self.canonical(value) if value and value in self else None
        try:
            return self._without_scores(value)
        except _MayMask:
            return None

    def _without_scores(self, value: Argument) -> Value | None:
        """Replaces the learned terms of ``value`` by 0. Returns None if that leaves nothing."""
        if not isinstance(value, Value):
            raise _MayMask
        node = self.producers.get(value := self.canonical(value))
        name, args = (node.name, node.args) if node else ("", [])
        if value in self._biases or name == "zeros" or (name in _SCORES and value not in self):
            return None
        if name in _COPIES or name == "expand":
            return self._without_scores(args[0])
        if name == "where" and args[0] in self:
            return self._choice(value.dtype, *args)
        if value in self:
            return self.canonical(value)
        if name == "masked_fill" and args[1] in self:
            return self._choice(value.dtype, args[1], args[2], args[0])
        if name == "add" and args[2] == 1:
            one, other = map(self._without_scores, args[:2])
            if one and other:
                return self.emit(aten.add.Tensor, value.dtype, _broadcast(one, other), one, other)
            return one or other
        if node and traits.has(node.op, Trait.MOVE) and self._without_scores(args[0]) is None:
            return None
        raise _MayMask

    def _choice(self, dtype: torch.dtype, condition: Value, *sides: Argument) -> Value:
        def number(value: Argument) -> Value:
            return self.emit(aten.scalar_tensor.default, dtype, (), value, dtype=dtype)

        parts = [
            (self._without_scores(side) or number(0)) if isinstance(side, Value) else number(side)
            for side in sides
        ]
        return self.emit(aten.where.self, dtype, _broadcast(condition, *parts), condition, *parts)


def bias_tables(trace: Trace) -> list[str]:
    """Names the embedding tables that cannot mask a key. No other values of tensors decide the graphs."""
    tables = {node.args[0] for node in trace.nodes if node.name == "embedding"} & set(trace.weight_values)
    return [name for name, v in trace.sources.items() if v in tables and _is_bias(trace.tensors.get(name))]


def _is_bias(table: torch.Tensor | None) -> bool:
    """Returns whether it is a small table of small numbers, as that of relative positions is."""
    if table is None or table.is_meta or not table.is_contiguous() or table.numel() > _LARGEST_BIAS:
        return False
    is_codes = not table.is_floating_point()
    return not is_codes and bool((stand_ins.load(table).detach().cpu().abs() < _LARGEST_BIAS).all())


class _MayMask(Exception):
    """An unknown term may mask the other keys too. A query then attends to masked keys."""


def _broadcast(*values: Value) -> Shape:
    rank = max(len(value.shape) for value in values)
    shapes = [(1,) * (rank - len(value.shape)) + value.shape for value in values]
    return tuple(next((size for size in column if size != 1), 1) for column in zip(*shapes, strict=True))
