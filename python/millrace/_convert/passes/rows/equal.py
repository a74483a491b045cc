"""Computes a row once if several samples have it, as with a system prompt or the answers to one question.

Equal tokens prove nothing, since they may come with other images or masks. This finds the first layers whose
rows depend only on weights, on known values and on self-attention. The graphs compare those known values.
"""

import functools
from collections.abc import Sequence
from typing import NamedTuple

import torch

from ...ir import sizes
from ...ir.custom_gradient import CustomGradient
from ...ir.graph import Node, Value
from ...ir.operators import millrace
from ..cuts import Layer
from .axes import Axes, Axis, Grid, Operand, code, is_grid
from .liveness import HEADS, Liveness
from .sets import Attention, RowSet, is_same_grid

_MAX_COMPARED = 8  # inputs and masks, all of which every layer computes


class _Input(NamedTuple):
    """A known value that rows read. ``position_dim`` is -1 if a sample's rows all read the same."""

    value: Value
    sample_dim: int
    position_dim: int


class _MayDiffer(Exception):
    pass


class _Proof:
    """Collects what must be equal for two rows of the nodes so far to be the same function of the weights."""

    def __init__(self, liveness: Liveness, grid: Grid) -> None:
        self.inputs, self.attentions = dict[_Input, None](), dict[Attention, None]()
        self._liveness, self._known, self._grid = liveness, liveness.known, grid
        self._axes: dict[Value, Axes] = {}  # of the results that it covers

    def add(self, node: Node) -> None:
        """Raises ``_MayDiffer`` for a node that it cannot cover."""
        values = (*node.inputs, *node.results)
        if node.results[0] in self._known or not any(sizes.has_batch(value.shape) for value in values):
            return
        if _rounds_coarsely(node):
            raise _MayDiffer
        own = self._liveness.nodes.get(node)
        if node.name == "embedding":
            axes = self._embed(*node.args[:2])
        elif node in self._liveness.queries:
            axes = self._attend(node)
        elif own and own.axes and node.site is None and is_same_grid(own.set.grid, self._grid):
            axes = own.axes
            for operand in own.operands:
                self._read(operand)
        else:
            raise _MayDiffer
        if len(self.inputs) + len(self.attentions) > _MAX_COMPARED:
            raise _MayDiffer
        self._axes |= dict.fromkeys(node.results, axes)

    def _embed(self, table: Value, indices: Value) -> Axes:
        dim = sizes.batch_dim(indices.shape)
        if sizes.has_batch(table.shape) or len(indices.shape) != 2 or dim is None:
            raise _MayDiffer
        axes = Axis(dim), Axis(1 - dim)
        self._read(Operand(1, indices, axes))
        return axes

    def _attend(self, node: Node) -> Axes:
        mask = node.args[3]
        if not _may_be_causal(node) or not (mask is None or mask in self._known):
            raise _MayDiffer
        for index, value in enumerate(node.args[:3]):
            if code(value.shape[2]) != code(self._grid[1]):
                raise _MayDiffer
            self._read(Operand(index, value, HEADS))
        self.attentions[mask and self._known.canonical(mask), node.named["is_causal"]] = None
        return HEADS

    def _read(self, operand: Operand) -> None:
        value, (samples, positions) = operand.value, operand.axes
        if samples is None or self._axes.get(value) == operand.axes:
            return
        pairs = zip(operand.axes, self._grid, strict=True)
        has_own_dims = all(not axis or code(value.shape[axis.dim]) == code(size) for axis, size in pairs)
        if value not in self._known or not has_own_dims:
            raise _MayDiffer
        self.inputs[_Input(self._known.canonical(value), samples.dim, positions.dim if positions else -1)] = (
            None
        )


def _rounds_coarsely(node: Node) -> bool:
    """Whether a cast may round a sum of gradients far more coarsely than the model's own dtype would."""
    if isinstance(node.op, CustomGradient):
        return any(map(_rounds_coarsely, node.op.nodes))
    if node.name != "_to_copy" or not (dtype := node.results[0].dtype).is_floating_point:
        return False
    return dtype.itemsize == 1 or node.args[0].dtype == torch.float64 != dtype


def _may_be_causal(attention: Node) -> bool:
    """Whether some of its results may be equal for equal beginnings."""
    is_masked = attention.named["is_causal"] or attention.args[3] is not None
    return is_masked and not attention.named["dropout_p"]


def causal_grid(layers: Sequence[Layer]) -> Grid | None:
    """Returns the samples and positions of the first attention, if it may have equal rows."""
    first = next((node for layer in layers for node in layer.nodes if node.name == "attention"), None)
    if first is None or not _may_be_causal(first):
        return None
    grid = first.args[0].shape[0], first.args[0].shape[2]
    return grid if is_grid(grid) and sizes.has_batch(grid[:1]) else None


def share_equal_rows(liveness: Liveness, layers: Sequence[Layer]) -> bool:
    """Gives the nodes of the first layers sets that have only one of each group of equal rows.

    Returns whether there are such layers.
    """
    if not liveness.queries:
        return False
    grid = next(reversed(liveness.queries.values())).grid  # that of the first attention
    proof, covered, inputs, attentions = (
        _Proof(liveness, grid),
        list[Node](),
        list[_Input](),
        list[Attention](),
    )
    for layer in layers:
        try:
            for node in layer.nodes:
                proof.add(node)
        except _MayDiffer:
            break
        covered += layer.nodes
        inputs, attentions = list(proof.inputs), list(proof.attentions)

    @functools.cache
    def distinct(rows: RowSet) -> RowSet:
        dims = [dim for each in inputs for dim in each[1:]]
        masks, causal = [mask for mask, _ in attentions], [int(flag) for _, flag in attentions]
        args = [rows.live, [each.value for each in inputs], dims, masks, causal]
        results: list[Value | None] = [Value(torch.int64, rows.grid), Value(torch.bool, rows.grid)]
        sources, computed = liveness.known.add(Node(millrace.equal_rows.default, args, results))
        result = liveness.sets.of_mask(computed, rows.origins)
        result.sources = sources
        return result

    for own in filter(None, map(liveness.nodes.get, dict.fromkeys(covered) if attentions else ())):
        own.set = distinct(own.set)
    return bool(attentions)
