"""Finds the operators that leave rows of an operand unread: losses, masks and selections."""

import itertools
from collections.abc import Iterator
from typing import NamedTuple

import torch

from ...ir import sizes
from ...ir.graph import Node, Value, aten, shape_argument
from .axes import Axes, Axis, Grid, code, is_grid
from .known import Known
from .sets import RowSets

_SEARCHED_NODES = 16


class RowsRead(NamedTuple):
    """The node reads those rows of an argument where ``mask``, as [samples, positions], is true."""

    argument: int
    axes: Axes
    mask: Value


class Origins:
    def __init__(self, known: Known, sets: RowSets) -> None:
        self._known, self._sets = known, sets

    def reading(self, node: Node) -> RowsRead | None:
        name, args, known = node.name, node.args, self._known
        if name in ("nll_loss_forward", "nll_loss2d_forward") and args[1] in known:
            labelled = self._sets.mask(aten.ne.Scalar, args[1].shape, args[1], node.named["ignore_index"])
            return self._where(node, 0, labelled, [0, 2, 3][: len(labelled.shape)])
        if name == "masked_fill" and args[1] in known:
            return self._masked(node, 0, args[1], negated=True)
        if name == "where" and args[0] in known:
            second = not isinstance(args[1], Value) or args[1] in known
            return self._masked(node, 2 if second else 1, args[0], negated=second)
        if name in ("mul", "logical_and") and (args[0] in known or args[1] in known):
            index = int(args[0] in known)
            return self._masked(node, index, args[1 - index], negated=False)
        if name in ("select", "slice"):
            return self._one_position(node)
        if name == "index" and len(args[1]) == 2 and all(index in known for index in args[1]):
            return self._indexed(node)
        return None

    def _indexed(self, node: Node) -> RowsRead | None:
        sets, grid = self._sets, node.args[0].shape[:2]
        if not is_grid(grid):
            return None
        true = sets.mask(aten.ones.default, (), [], dtype=torch.bool)
        chosen = sets.mask(aten.index_put.default, grid, sets.empty_mask(grid), node.args[1], true)
        return self._where(node, 0, chosen, [0, 1])

    def _masked(self, node: Node, argument: int, mask: Value, negated: bool) -> RowsRead | None:
        value = node.args[argument]
        if not isinstance(value, Value) or value.shape != node.results[0].shape:
            return None
        while (source := self._known.producers.get(mask)) and (
            source.name in ("clone", "detach", "expand") or (source.name == "_to_copy" and not negated)
        ):
            mask = source.args[0]
        if negated:
            mask = self._sets.mask(aten.logical_not.default, mask.shape, mask)
        elif mask.dtype != torch.bool:
            mask = self._sets.mask(aten.ne.Scalar, mask.shape, mask, 0)
        rank = len(value.shape)
        return self._where(node, argument, mask, list(range(rank - len(mask.shape), rank)))

    def _one_position(self, node: Node) -> RowsRead | None:
        shape = node.args[0].shape
        dim, samples = node.args[1] % len(shape), sizes.batch_dim(shape)
        if (
            samples is None
            or dim in (samples, len(shape) - 1)
            or not is_grid(grid := (shape[samples], shape[dim]))
        ):
            return None
        if node.name == "slice" and node.args[2] != -1 and node.args[3] != 1:
            return None
        own = grid[:1] if node.name == "select" else (grid[0], node.results[0].shape[dim])
        return RowsRead(0, (Axis(samples), Axis(dim)), self.scattered(node, grid, self._sets.full_mask(own)))

    def scattered(self, view: Node, grid: Grid, mask: Value) -> Value:
        """Turns the mask of a ``select`` or ``slice`` of positions into the mask of its operand."""
        op = getattr(aten, f"{view.name}_scatter").default
        return self._sets.mask(op, grid, self._sets.empty_mask(grid), mask, 1, *view.args[2:])

    def _where(self, node: Node, argument: int, mask: Value, dims: list[int]) -> RowsRead | None:
        """Describes the rows that a mask selects. ``dims`` are the argument's dimensions under the mask."""
        value = node.args[argument]
        dims = [dim for dim, size in zip(dims, mask.shape, strict=True) if size != 1]
        if len(dims) == 2:
            grid, axes = (value.shape[dims[0]], value.shape[dims[1]]), (Axis(dims[0]), Axis(dims[1]))
        elif len(dims) == 1 and (merged := next(self._merged_grids(value, dims[0]), None)):
            grid, axes = merged, (Axis(dims[0], code(merged[1])), Axis(dims[0]))
        else:
            return None
        if not is_grid(grid) or code(sizes.product(mask.shape)) != code(sizes.product(grid)):
            return None
        mask = self._sets.mask(aten.reshape.default, grid, mask, shape_argument(grid))
        if sizes.has_batch(grid[:1]):
            return RowsRead(argument, axes, mask)
        return RowsRead(argument, axes[::-1], self._sets.mask(aten.t.default, grid[::-1], mask))

    def _merged_grids(self, value: Value, dim: int) -> Iterator[Grid]:
        """Guesses from earlier shapes what a dimension merges. A wrong guess only ends the analysis early."""
        size = code(value.shape[dim])
        for _ in range(_SEARCHED_NODES):
            node = self._known.producers.get(value)
            sources = [
                v for v in (node.inputs if node else ()) if v not in self._known and sizes.has_batch(v.shape)
            ]
            if not sources:
                return
            value = sources[0]
            pairs = filter(is_grid, itertools.pairwise(value.shape))
            yield from (pair for pair in pairs if code(pair[0]) * code(pair[1]) == size)
