"""Orders the graphs that autograd has derived, so that work on wide rows such as logits can be fused."""

from collections.abc import Sequence

from ..ir import traits
from ..ir.graph import Node, Value
from ..ir.sizes import Shape
from ..ir.traits import Trait
from .rows.operators import ROW_MOVES

_WIDE_ROW = 512  # kLeastReducedWidth of model/exec/pointwise_chain.cc


def group_wide_rows(nodes: Sequence[Node]) -> list[Node]:
    """Makes the pointwise nodes on one matrix of wide rows consecutive, with the sums and maxima of its rows.

    They then take one pass over memory. Only constants and small nodes move, such as a row's maximum.
    """
    done: list[Node] = []
    group: list[Node] = []
    waiting: list[Node] = []  # the small nodes since the group began
    late: set[Value] = set()  # the group's reductions, and what follows from them
    for node in nodes:
        shape = _wide_shape(node)
        if group and shape is None and _is_small(node):
            waiting.append(node)
            late.update(() if late.isdisjoint(node.inputs) else node.results)
            continue
        if group and shape == _wide_shape(group[0]) and late.isdisjoint(node.inputs):
            done += [each for each in waiting if late.isdisjoint(each.results)]
            waiting = [each for each in waiting if not late.isdisjoint(each.results)]
        else:
            done += [*group, *waiting]
            group, waiting, late = [], [], set()
        (group if shape else done).append(node)
        late.update(node.results if _reduces_rows(node) else ())
    return [*done, *group, *waiting]


def _is_wide(value: Value) -> bool:
    return len(value.shape) > 1 and isinstance(width := value.shape[-1], int) and width >= _WIDE_ROW


def _reduces_rows(node: Node) -> bool:
    return node.name in ("amax", "sum") and node.named.get("dim") == [-1]


def _wide_shape(node: Node) -> Shape | None:
    """Returns the shape that a pointwise node or a reduction of rows works on, if the rows are wide."""
    if _reduces_rows(node):
        value = node.args[0]
    elif traits.has(node.op, Trait.ELEMENTWISE) and not node.op.is_view:
        value = node.results[0]
    else:
        return None
    return value.shape if _is_wide(value) else None


def _is_small(node: Node) -> bool:
    if traits.has(node.op, Trait.FILL):
        return not any(map(_is_wide, node.inputs))
    is_pure = traits.has(node.op, Trait.ELEMENTWISE) or node.op.is_view or node.name in ("arange", *ROW_MOVES)
    return is_pure and not node.is_extension and not any(map(_is_wide, [*node.inputs, *node.results]))
