"""Finds the live rows of each value, from the outputs backwards. An unknown operator reads all rows."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from ...ir import sizes, traits
from ...ir.custom_gradient import CustomGradient
from ...ir.graph import Node, Value, flops, leaves
from ...ir.trace import Trace
from ...ir.traits import Trait
from ..cuts import Layer
from ..shares import MicrobatchProgram
from .axes import Axes, Axis, Grid, Operand, can_pack, code, row_operands
from .custom_gradients import custom_operands
from .known import Known
from .origins import Origins
from .sets import RowSet, RowSets, is_same_grid

HEADS = (Axis(0), Axis(2))  # of [samples, heads, positions, width]


class Rows(NamedTuple):
    set: RowSet
    axes: Axes


@dataclass
class RowNode:
    """A node that can run on packed rows. ``axes`` are those of its results; None for a sum over the rows."""

    set: RowSet
    axes: Axes | None
    operands: list[Operand]
    must_pack: bool


class Liveness:
    def __init__(
        self,
        known: Known,
        nodes: Sequence[Node],
        outputs: Sequence[Value],
        origins: Collection[Node],
        grid: Grid | None,
    ) -> None:
        """Only the nodes in ``origins`` may leave rows unread. All rows of ``grid`` are a set too."""
        self.known = known
        self.nodes: dict[Node, RowNode] = {}
        self.origins: set[Node] = set()  # those that do leave rows unread
        self.queries: dict[Node, RowSet] = {}  # of attention
        self.sets = RowSets(known)
        self._origins, self._grid = Origins(known, self.sets), grid
        self._live: dict[Value, Rows | None] = dict.fromkeys(outputs)  # None: all rows
        for node in reversed(nodes):
            if node.results[0] not in known:
                self._visit(node, node in origins)

    def _visit(self, node: Node, may_be_origin: bool) -> None:
        rows, *others = [self._live[value] for value in node.results if value in self._live] or [None]
        for other in others:
            rows = self._union(rows, other)
        reads = self._follow(node, rows) if rows else {}
        if not reads and may_be_origin:
            reads = self._start(node)
        if not reads and not rows and (every := self._every_row(node.results[0])):
            reads = self._follow(node, every)
        for index, argument in enumerate(node.args):
            for leaf in leaves(argument):
                if isinstance(value := getattr(leaf, "value", leaf), Value) and value not in self.known:
                    read = reads.get((index, value))
                    self._live[value] = self._union(self._live.get(value, read), read)

    def _every_row(self, value: Value) -> Rows | None:
        if self._grid is None or len(value.shape) < 3:
            return None
        for axes in ((Axis(0), Axis(1)), HEADS):
            if is_same_grid((value.shape[0], value.shape[axes[1].dim]), self._grid):
                return Rows(self.sets.of_all_rows(self._grid), axes)
        return None

    def _union(self, one: Rows | None, other: Rows | None) -> Rows | None:
        if one is None or other is None or one.axes != other.axes:
            return None
        united = self.sets.union(one.set, other.set)
        return Rows(united, one.axes) if united else None

    def _start(self, node: Node) -> dict[tuple[int, Value], Rows]:
        reading = self._origins.reading(node)
        if reading is None:
            return {}
        self.origins.add(node)
        rows = Rows(self.sets.of_mask(reading.mask, [node]), reading.axes)
        if node.name == "nll_loss_forward" and not node.results[0].shape:
            operands = [Operand(index, node.args[index], rows.axes) for index in (0, 1)]
            self.nodes[node] = RowNode(rows.set, None, operands, must_pack=True)
        return {(reading.argument, node.args[reading.argument]): rows}

    def _follow(self, node: Node, rows: Rows) -> dict[tuple[int, Value], Rows]:
        """Returns the rows that the node reads, by argument, to compute these."""
        grid, first = rows.set.grid, node.args[0]
        fits = all(
            len(v.shape) > max(rows.axes).dim and can_pack(v.shape, rows.axes, grid) for v in node.results
        )
        if node.name == "attention":
            return self._attend(node, rows) if fits and rows.axes == HEADS else {}
        if node.name == "nll_loss_forward":
            return {(0, first): rows}
        if (
            node.name == "slice"
            and fits
            and rows.axes[0].dim != rows.axes[1].dim == node.args[1] % len(first.shape)
        ):
            if sizes.depends_on_data(first.shape):
                return {}
            mask = self._origins.scattered(node, (grid[0], first.shape[node.args[1]]), rows.set.live)
            return {(0, first): Rows(self.sets.of_mask(mask, rows.set.origins), rows.axes)}
        operands = (custom_operands if isinstance(node.op, CustomGradient) else row_operands)(
            node, rows.axes, grid
        )
        if operands is None:
            return {}
        reads = {
            (each.argument, each.value): Rows(rows.set, each.own_axes) for each in operands if each.own_axes
        }
        must_pack = not traits.has(node.op, Trait.FINITE)  # dead rows hold zeros
        if fits and all(can_pack(value.shape, read.axes, grid) for (_, value), read in reads.items()):
            self.nodes[node] = RowNode(rows.set, rows.axes, operands, must_pack)
        elif must_pack:
            return {}
        return reads

    def _attend(self, node: Node, rows: Rows) -> dict[tuple[int, Value], Rows]:
        query, key, value, mask = node.args[:4]
        self.queries[node] = rows.set
        reads = {(0, query): rows}
        if code(key.shape[2]) > 1 and not sizes.depends_on_data(key.shape):
            attention = self.known.mask_within(mask), node.named["is_causal"]
            if keys := self.sets.attended(rows.set, attention, key.shape[2]):
                reads[1, key] = reads[2, value] = Rows(keys, HEADS)
        return reads


def analyse(
    trace: Trace, program: MicrobatchProgram, layers: Sequence[Layer], grid: Grid | None = None
) -> Liveness:
    """Finds the live rows, ignoring the dead rows that would spare no matrix multiplication.

    A node that computes all rows of ``grid`` gets those as its set.
    """
    nodes = list(dict.fromkeys(node for layer in layers for node in layer.nodes))
    outputs = [*program.outputs, *program.updates.values()]
    first = Liveness(Known(trace, nodes), nodes, outputs, set(nodes), grid)
    useful = {origin for node, own in first.nodes.items() if flops(node) for origin in own.set.origins}
    return first if useful == first.origins else Liveness(Known(trace, nodes), nodes, outputs, useful, grid)
