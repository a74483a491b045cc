"""Follows rows through a function with its own backward pass, such as a loss that is computed in chunks.

Its samples and positions must share one dimension. Its backward pass must be linear in the gradients, and
keep rows apart until it sums them. A dead row, whose gradient is zero, then adds nothing to any result.
"""

from ...ir import sizes, traits
from ...ir.custom_gradient import CustomGradient
from ...ir.graph import Node, Size, Value, dependents, leaves
from ...ir.traits import Trait
from .axes import Axes, Axis, Grid, Operand, code, row_operands

_SUMS = ("addmm", "mm", "sum")
_RESHAPES = ("expand", "reshape")


class _CannotPack(Exception):
    pass


def custom_operands(marker: Node, axes: Axes, grid: Grid) -> list[Operand] | None:
    """Finds the operands with rows. None unless the backward pass keeps rows apart."""
    op = marker.op
    assert isinstance(op, CustomGradient)
    rows = _MergedRows(axes, grid)
    try:
        if not op.is_linear or any(rows.axes_of(value) != axes for value in marker.results):
            return None
        if not all(isinstance(size, Size) and rows.is_count(size.expr) for size in marker.args[3]):
            return None
        operands = [
            Operand(index, value, own)
            for index, values in enumerate(marker.args[:3])
            for value in values
            if (own := rows.axes_of(value))
        ]
        _check_backward(*_in_outer_sizes(op, sizes.product(grid)), rows)
    except _CannotPack:
        return None
    return operands


def _in_outer_sizes(op: CustomGradient, count: sizes.Expr) -> tuple[list[Node], list[Value]]:
    """Copies the backward pass and its seeds. Their symbols may have other names than the marker's.

    All the sizes that it is given must be the ``count``, or constant.
    """
    seeds = list(filter(None, op.seeds))

    def code_of(size: sizes.Expr) -> int:
        return code(sizes.substitute(size, op.final_names))

    given = {code_of(size) for value in (*op.reads, *seeds) for size in value.shape if sizes.symbols(size)}

    def resized(shape: sizes.Shape) -> sizes.Shape:
        if any(sizes.symbols(size) and code_of(size) not in given for size in shape):
            raise _CannotPack
        return tuple(count if sizes.symbols(size) else size for size in shape)

    copies = {value: Value(value.dtype, value.shape) for value in (*op.reads, *seeds)}
    nodes = [node.copy(copies) for node in op.nodes]
    for value in copies.values():
        value.shape = resized(value.shape)
    return nodes, [copies[seed] for seed in seeds]


class _MergedRows:
    """Takes a dimension for the rows if it has their number. The checks of the operators confirm that."""

    def __init__(self, axes: Axes, grid: Grid) -> None:
        self.grid, self._steps = grid, [axis.step for axis in axes]

    def is_count(self, size: sizes.Expr) -> bool:
        return code(size) == code(sizes.product(self.grid))

    def axes_of(self, value: Value) -> Axes | None:
        dims = [dim for dim, size in enumerate(value.shape) if sizes.symbols(size)]
        if len(dims) > 1 or not all(self.is_count(value.shape[dim]) for dim in dims):
            raise _CannotPack
        return tuple(Axis(dims[0], step) for step in self._steps) if dims else None


def _check_backward(nodes: list[Node], seeds: list[Value], rows: _MergedRows) -> None:
    """Raises unless each row's gradients follow from that row alone, or are terms of a sum."""
    varying, summed = dependents(nodes, seeds), set[Value]()
    for node in nodes:
        given = {value: own for value in node.inputs if (own := rows.axes_of(value))}
        axes, *others = map(rows.axes_of, node.results)
        if node.is_extension or any(each != axes for each in others) or _uses_count_as_number(node):
            raise _CannotPack
        if axes is None:
            if given and (node.name not in _SUMS or varying.isdisjoint(given)):
                raise _CannotPack
            summed.update(node.results if given or not summed.isdisjoint(node.inputs) else ())
        elif not summed.isdisjoint(node.inputs):
            raise _CannotPack
        elif given or not traits.has(node.op, Trait.FILL):
            operands = row_operands(node, axes, rows.grid)
            if operands is None or {each.value: each.axes for each in operands} != given:
                raise _CannotPack


def _uses_count_as_number(node: Node) -> bool:
    """Whether packing, which changes the number of rows, would change more than a shape."""
    if node.name == "slice" and node.args[0].shape == node.results[0].shape:
        return False
    has_shape = node.name in _RESHAPES or traits.has(node.op, Trait.FILL)
    others = [each for each in node.args if not (has_shape and isinstance(each, list))]
    return any(isinstance(leaf, Size) for leaf in leaves(others))
