"""Passes on the graphs that autograd has derived, which include the model's own backward passes.

They change no value.
"""

from collections.abc import Iterable, Sequence

import torch

from ..ir import half, traits
from ..ir.graph import Node, Value
from ..ir.sizes import Shape
from ..ir.traits import Trait

# These return their first argument if every row is live.
_ROW_MOVES = ("pack_rows", "repeat_rows", "sum_repeated_rows", "unpack_rows")
_WIDE_ROW = 512  # kLeastReducedWidth of model/exec/pointwise_chain.cc


def bypass_identities(nodes: Sequence[Node], outputs: Iterable[Value | None]) -> None:
    """Lets the readers of a product with 1, or of a cast from 16 bits and back, read its source.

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
        if source := _identity_source(node):
            owner = owners.get(source, source)
            if owner.node and returned.isdisjoint([owner, *node.results]):
                sources[node.results[0]] = source


def _identity_source(node: Node) -> Value | None:
    """Keeps what may widen a value: under ``train.precision``, one that is traced in float32 has 16 bits."""
    dtype, source = node.results[0].dtype, None
    if node.name == "mul" and type(node.args[1]) in (int, float) and node.args[1] == 1:
        source = node.args[0] if node.allows_autocast and dtype.is_floating_point else None
    elif dtype in half.DTYPES and _is_cast(node) and (first := node.args[0].node) and _is_cast(first):
        source = first.args[0] if first.results[0].dtype in (torch.float32, torch.float64) else None
    return source if isinstance(source, Value) and source.dtype == dtype else None


def _is_cast(node: Node) -> bool:
    return node.name == "_to_copy" and node.named["memory_format"] is None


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
    is_pure = (
        traits.has(node.op, Trait.ELEMENTWISE) or node.op.is_view or node.name in ("arange", *_ROW_MOVES)
    )
    return is_pure and not node.is_extension and not any(map(_is_wide, [*node.inputs, *node.results]))
