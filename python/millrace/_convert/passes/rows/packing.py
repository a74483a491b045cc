"""Rewrites a layer to run on packed rows: [samples, positions, ...] becomes [1, live rows, ...].

Between layers, and for attention, tensors keep their shapes. All their live rows have values, also those that
were computed only once for several samples. Dead rows hold zeros, but a CPU fills those of a layer's outputs
with a live row: a GPU may compute all rows of the next layer, and divide by the norm of each.
"""

import functools
from collections.abc import Sequence
from dataclasses import replace

import torch

from ...ir import sizes, traits
from ...ir.custom_gradient import CustomGradient
from ...ir.graph import (
    Argument,
    Node,
    Operator,
    SizeOf,
    Value,
    aten,
    bind,
    map_leaves,
    needed,
    readers,
    shape_argument,
    size_argument,
)
from ...ir.sizes import Expr, Shape
from ...ir.trace import Trace
from ...ir.traits import Trait
from ..cuts import Layer
from .axes import Axes, Axis, Operand, row_operands
from .liveness import Liveness, RowNode, Rows
from .operators import PACK, REPEAT, UNPACK


def packed(layer: Layer, liveness: Liveness, trace: Trace) -> Layer:
    chosen = _packed_nodes(layer, liveness)
    queries = {node: liveness.queries[node] for node in layer.nodes if node in liveness.queries}
    sets = [*(own.set for own in chosen.values()), *queries.values()]
    if not sets:
        return layer
    writer = _Writer(layer.outputs)
    for node in dict.fromkeys([*liveness.known.nodes_for(each.rows for each in sets), *layer.nodes]):
        if node in chosen:
            writer.add_packed(node, chosen[node])
        else:
            writer.add(node)
        if node in queries:
            writer.nodes[-1].set("live_queries", writer.whole(queries[node].live))
    outputs = list(map(writer.whole, layer.outputs))
    updates = {name: writer.whole(value) for name, value in layer.updates.items()}
    nodes = needed(writer.nodes, [*outputs, *updates.values()])
    read = {value for node in nodes for value in node.inputs}
    reads = layer.reads | {name: value for name, value in trace.sources.items() if value in read}
    return replace(layer, nodes=nodes, outputs=outputs, updates=updates, reads=reads)


def _packed_nodes(layer: Layer, liveness: Liveness) -> dict[Node, RowNode]:
    """Chooses the nodes that must be packed, those that follow them, and those that only they read."""
    candidates = {node: liveness.nodes[node] for node in layer.nodes if node in liveness.nodes}
    chosen, results = {}, set[Value]()
    for node, own in candidates.items():
        if own.must_pack or not results.isdisjoint(node.inputs):
            chosen[node] = own
            results.update(node.results)
    uses = readers(layer.nodes)
    for node in reversed(candidates):
        is_mask = node.results[0].dtype == torch.bool  # which is cheaper to pack than dropout's draws
        is_output = any(value in layer.outputs for value in node.results)
        if not is_mask and not is_output and all(each in chosen for v in node.results for each in uses[v]):
            chosen[node] = candidates[node]
    return chosen


def _resized(shape: Sequence[Expr], axes: Axes, grid: Sequence[Expr]) -> Shape:
    pairs = list(zip(axes, grid, strict=True))
    own = {dim: sizes.product(size for axis, size in pairs if axis.dim == dim) for dim, _ in axes}
    return tuple(own.get(dim, size) for dim, size in enumerate(shape))


class _Writer:
    """Copies nodes, and packs or unpacks each value where it is first needed in that form."""

    def __init__(self, outputs: Sequence[Value]) -> None:
        self.nodes: list[Node] = []
        self._outputs = outputs
        self._whole: dict[Value, Value] = {}
        self._packed: dict[tuple[Value | tuple[Value, Shape], Rows], Value] = {}
        self._computed_on: dict[Value, Rows] = {}
        self._sizes: dict[Expr, SizeOf] = {}
        self._producers: dict[Value, Node] = {}  # of the values that are computed whole

    def add(self, node: Node) -> None:
        for value in node.inputs:
            self.whole(value)
        if node.name == "nll_loss2d_forward" and (scores := node.args[0]) in self._computed_on:
            # Its backward kernel accepts no other strides.
            self._whole[scores] = self._emit(aten.contiguous.default, scores.shape, self._whole[scores])
        self.nodes.append(node.copy(self._whole))
        self._producers.update(dict.fromkeys(node.results, node))
        if node.name == "live_rows":
            rows = self.nodes[-1].results[0]
            for size in (SizeOf(rows, 0, 1), SizeOf(rows, 1, 2), SizeOf(rows, 0, 2)):
                self._sizes[sizes.product(size.shape)] = size

    def add_packed(self, node: Node, own: RowNode) -> None:
        operands = {(each.argument, each.value): self._operand(each, node, own) for each in own.operands}

        def argument(index: int, leaf: Argument) -> Argument:
            return (operands.get((index, leaf)) or self.whole(leaf)) if isinstance(leaf, Value) else leaf

        args = [map_leaves(arg, functools.partial(argument, index)) for index, arg in enumerate(node.args)]
        results = {value: replace(value) for value in node.results}
        for value, result in results.items():
            if own.axes is None:
                self._whole[value] = result
            else:
                self._computed_on[value] = rows = Rows(own.set, own.axes)
                self._packed[value, rows] = result
                result.shape = _resized(value.shape, own.axes, own.set.rows.shape)
        if node.name in ("expand", "reshape"):
            args[1] = self._shape_argument(results[node.results[0]].shape)
        elif isinstance(node.op, CustomGradient):  # each size that its backward pass reads counts the rows
            args[3] = self._shape_argument([sizes.product(own.set.rows.shape)] * len(args[3]))
        self.nodes.append(replace(node, args=args, outputs=[each and results[each] for each in node.outputs]))

    def whole(self, value: Value) -> Value:
        if value not in self._whole and (rows := self._computed_on.get(value)):
            self._whole[value] = self._move(UNPACK, self._packed[value, rows], rows, value in self._outputs)
        return self._whole.get(value, value)

    def _operand(self, operand: Operand, node: Node, own: RowNode) -> Value:
        value, axes, rank = operand.value, operand.own_axes, len(node.results[0].shape)
        if axes is None:  # broadcast along one axis, as a table of positions is
            assert own.axes is not None
            added = max(0, rank - min(own.axes).dim - len(value.shape))
            axes = tuple(Axis(axis.dim - rank + added + len(value.shape)) for axis in own.axes)
            shape = _resized((1,) * added + value.shape, axes, own.set.grid)
        rows = Rows(own.set, axes)
        key = value if operand.own_axes else (value, shape), rows
        if key not in self._packed and operand.own_axes and (small := self._smaller_operands(value, rows)):
            self.add_packed(self._producers[value], RowNode(own.set, axes, small, must_pack=False))
        if key not in self._packed:
            whole = self.whole(value)
            if not operand.own_axes:
                whole = self._emit(aten.expand.default, shape, whole, shape_argument(shape))
            self._packed[key] = self._move(PACK, whole, rows)
        return self._packed[key]

    def _smaller_operands(self, value: Value, rows: Rows) -> list[Operand] | None:
        """Returns the operands to pack in the value's place, if it is broadcast from narrower rows.

        An example is the mask that compares each class with a row's label.
        """
        node = self._producers.get(value)
        if not node or node.op.is_view or not traits.has(node.op, Trait.ELEMENTWISE):
            return None
        operands = row_operands(node, rows.axes, rows.set.grid) or []

        def is_smaller(each: Operand) -> bool:
            is_broadcast = each.value.shape != value.shape or self._smaller_operands(each.value, rows)
            return bool(each.own_axes and is_broadcast)

        return operands if operands and all(map(is_smaller, operands)) else None

    def _move(self, op: Operator, value: Value, rows: Rows, fills: bool = False) -> Value:
        """Packs or unpacks a value, reshaped so that each axis has the dimension that the operators need."""
        axes, grids = rows.axes, [rows.set.grid, rows.set.rows.shape]
        old, new = grids if op is PACK else grids[::-1]
        shape, dim = _resized(value.shape, axes, new), axes[0].dim
        if dim == axes[1].dim:
            axes = (Axis(dim), Axis(dim + 1)) if axes[1].step == 1 else (Axis(dim + 1), Axis(dim))
            value = self._reshape(value, _resized([*shape[:dim], 1, *shape[dim:]], axes, old))
        others = [] if op is PACK else [*shape_argument(new), fills]
        args = [self.whole(rows.set.rows), axes[0].dim, axes[1].dim, *others]
        value = self._emit(op, _resized(value.shape, axes, new), value, *args)
        if op is UNPACK and rows.set.sources:
            value = self._emit(REPEAT, value.shape, value, self.whole(rows.set.sources), *args[1:3])
        return self._reshape(value, shape)

    def _reshape(self, value: Value, shape: Shape) -> Value:
        if shape == value.shape:
            return value
        return self._emit(aten.reshape.default, shape, value, self._shape_argument(shape))

    def _shape_argument(self, shape: Sequence[Expr]) -> list[Argument]:
        return [self._sizes.get(size) or size_argument(size) for size in shape]

    def _emit(self, op: Operator, shape: Shape, value: Value, *args: Argument) -> Value:
        result = Value(value.dtype, shape)
        self.nodes.append(Node(op, bind(op, [value, *args], {}), [result]))
        return result
