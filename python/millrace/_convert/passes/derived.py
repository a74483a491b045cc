"""Passes on the graphs that autograd has derived, which include the model's own backward passes.

They change no value.
"""

from collections.abc import Iterable, Sequence

import torch

from ..ir import traits
from ..ir.graph import Node, Value, aten
from ..ir.sizes import Shape
from ..ir.traits import Trait

# These return their first argument if every row is live.
_ROW_MOVES = ("pack_rows", "repeat_rows", "sum_repeated_rows", "unpack_rows")
_WIDE_ROW = 512  # elements, from which a pointwise chain also reduces rows


def bypass_identities(nodes: Sequence[Node], outputs: Iterable[Value | None]) -> None:
    """Lets the readers of a product with 1, or of a cast to more bits and back, read its source.

    Memory that the graph is given or returns keeps its copies, because the script may modify it.
    """
    if any(node.name.startswith(("as_strided", "view")) for node in nodes):  # a copy changes strides
        return
    owners: dict[Value, Value] = {}
    for node in nodes:
        if node.op.is_view or node.name in _ROW_MOVES:
            owners.update(dict.fromkeys(node.results, owners.get(node.args[0], node.args[0])))
    returned = {owners.get(output, output) for output in outputs if output}
    sources: dict[Value, Value] = {}
    for node in nodes:
        if not sources.keys().isdisjoint(node.inputs):
            node.args = node.arguments(sources)
        _add_zero_as_number(node)
        if source := _identity_source(node):
            owner = owners.get(source, source)
            if owner.node and returned.isdisjoint([owner, *node.results]):
                sources[node.results[0]] = source


def _identity_source(node: Node) -> Value | None:
    source = None
    if node.name == "mul" and type(node.args[1]) in (int, float) and node.args[1] == 1:
        source = node.args[0]
    elif _is_cast(node) and (first := node.args[0].node) and _is_cast(first):
        is_wider = first.results[0].dtype in (torch.float32, torch.float64)
        if is_wider and first.results[0].dtype.itemsize >= node.results[0].dtype.itemsize:
            source = first.args[0]
    is_same = isinstance(source, Value) and source.dtype == node.results[0].dtype
    return source if is_same and node.results[0].dtype.is_floating_point else None


def _is_cast(node: Node) -> bool:
    return node.name == "_to_copy" and node.named["memory_format"] is None


def _add_zero_as_number(node: Node) -> None:
    """Turns ``zeros + x`` into ``x + 0``, which still makes a negative zero positive."""
    if node.op is not aten.add.Tensor or node.args[2] != 1:
        return
    fill, other = getattr(node.args[0], "node", None), node.args[1]
    is_zero = fill and (fill.name == "zeros" or (fill.name == "full" and fill.args[1] == 0))
    result = node.results[0]
    if is_zero and isinstance(other, Value) and (other.dtype, other.shape) == (result.dtype, result.shape):
        node.args = [other, 0, 1] if other.dtype.is_floating_point else node.args


def group_wide_rows(nodes: Sequence[Node]) -> list[Node]:
    """Makes the pointwise nodes on one matrix of wide rows consecutive, with the sums and maxima of its rows.

    They then take one pass over memory. Only small nodes move, such as those that read one number per row.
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
    is_plain = traits.has(node.op, Trait.ELEMENTWISE) or traits.has(node.op, Trait.FILL)
    is_pure = is_plain or node.op.is_view or node.name in ("arange", *_ROW_MOVES)
    return is_pure and not node.is_extension and not any(map(_is_wide, [*node.inputs, *node.results]))
