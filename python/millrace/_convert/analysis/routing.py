"""Proves that samples stay independent while their rows are sorted or selected by a mask.

A mixture of experts sorts the tokens of the batch, and a masked loss selects some. Where a row ends up then
depends on the other samples, but its contents do not. That stays true while each operator treats every row
by itself, until the rows are summed or put back. ``traits`` says which operators do.
"""

from collections import Counter
from dataclasses import dataclass, replace

import torch

from ..ir import sizes, traits
from ..ir.graph import Argument, Node, SizeOf, Value, leaves
from ..ir.sizes import Expr
from ..ir.traits import Trait
from .order import Indivisible, SampleOrder, per_sample, sample_dim


@dataclass(frozen=True)
class _Routed:
    route: Node  # the ``sort`` or ``nonzero`` that decides the order

    @property
    def length(self) -> Expr:
        return self.route.results[0].shape[0]


class _Data(_Routed):
    """Data, with one or several consecutive entries for each row of the route."""


class _Coordinates(_Routed):
    """The result of ``nonzero`` for a mask of several dimensions."""


@dataclass(frozen=True)
class _Index(_Routed):
    """For each row, a position of its own sample in a dimension of this size and stride."""

    size: Expr
    stride: Expr


class _Inverse(_Routed):
    """The permutation that undoes a sort."""


class _Counts(_Routed):
    """The number of sorted rows in each group."""


class _Offsets(_Routed):
    """The end of each group of sorted rows."""


class Routing:
    """Follows sorted or selected rows through a trace's nodes, which it takes in their order."""

    def __init__(self, nodes: list[Node], order: SampleOrder) -> None:
        self.values: dict[Value, _Routed] = {}
        self._order = order
        sorts = [node for node in nodes if node.name == "sort" and _starts_route(node)]
        self._sort_of = {_original(keys): n for n in sorts for keys in (n.args[0], n.results[0])}

    def add(self, node: Node) -> bool:
        """Returns whether the node belongs to a route. Raises ``Indivisible``."""
        if _is_fill(node):
            return sizes.depends_on_data(node.results[0].shape)
        if node.name == "histc" and (counts := self._counts(node)):
            self.values[node.results[0]] = counts
            return True
        routes = {self.values[value].route for value in node.inputs if value in self.values}
        if not routes:
            if _starts_route(node):
                self._start(node)
                return True
            read = [leaf for leaf in leaves(node.args) if isinstance(leaf, SizeOf)]
            shapes = [value.shape for value in node.results] + [size.shape for size in read]
            if any(sizes.depends_on_data([n]) and sizes.has_batch([n]) for shape in shapes for n in shape):
                raise Indivisible(node, "uses a size that depends on the data of the whole batch")
            return False
        route = routes.pop()
        rules = (self._follow_index, self._invert, self._move, self._follow_groups, self._follow_rows)
        if routes or not any(rule(node, route) for rule in rules):
            raise Indivisible(node, "combines different samples after sorting or selecting their rows")
        return True

    def _start(self, node: Node) -> None:
        self._order.require_order(node.args[0])
        if node.name == "sort":
            self.values[node.results[0]] = _Data(node)
        is_flat = len(node.args[0].shape) == 1
        self.values[node.results[-1]] = self._source_index(node) if is_flat else _Coordinates(node)

    def _source_index(self, route: Node) -> _Index:
        source = route.args[0]
        stride = self._order.strides.get(source, per_sample(source))
        return _Index(route, source.shape[sample_dim(source)], stride)

    def _kind(self, argument: Argument) -> _Routed | None:
        return self.values.get(argument) if isinstance(argument, Value) else None

    def _follow_index(self, node: Node, route: Node) -> bool:
        """Follows the columns of ``nonzero``, copies of an index, and its division by the rows per token."""
        kind, result = self._kind(node.args[0]), node.results[0]
        is_column = node.name in ("select", "unbind") and node.args[1] in (1, -1)
        if is_column and route.name == "nonzero" and node.args[0] is route.results[0]:
            mask = route.args[0]
            first = node.args[2] if node.name == "select" else 0
            for dim, value in enumerate(node.results, first):
                holds_samples = dim % len(mask.shape) == sample_dim(mask)
                self.values[value] = self._source_index(route) if holds_samples else _Data(route)
            return True
        if not isinstance(kind, _Index) or result.dtype not in (torch.int32, torch.int64):
            return False
        if traits.has(node.op, Trait.COPY) and _keeps_rows(node, kind.length):
            self.values[result] = kind
            return True
        if node.name not in ("div", "floor_divide", "remainder") or not isinstance(node.args[1], int):
            return False
        size, stride = (_quotient(each, node.args[1]) for each in (kind.size, kind.stride))
        if size is None or stride is None:
            return False
        is_remainder = node.name == "remainder"
        self.values[result] = _Data(route) if is_remainder else replace(kind, size=size, stride=stride)
        return True

    def _invert(self, node: Node, route: Node) -> bool:
        """Matches ``argsort(order)`` and ``inverse[order] = arange(n)``."""
        if route.name != "sort" or len(node.results[0].shape) != 1:
            return False
        order = route.results[1]
        if node.name == "sort" and node.args[0] is order and not node.named["descending"]:
            self.values[node.results[0]] = _Routed(route)
        elif not (
            traits.has(node.op, Trait.SCATTER)
            and _overwrites(node)
            and node.inputs[1:-1] == [order]
            and node.results[0].shape == node.inputs[-1].shape == order.shape
            and _is_range(_original(node.inputs[-1]))
        ):
            return False
        self.values[node.results[-1]] = _Inverse(route)
        return True

    def _move(self, node: Node, route: Node) -> bool:
        """Matches indexing that takes rows from their samples or puts them back."""
        gathers = traits.has(node.op, Trait.GATHER) and traits.has(node.op, Trait.MOVE)
        if not (gathers or traits.has(node.op, Trait.SCATTER)) or not sizes.has_batch(node.args[0].shape):
            return False
        base, result = node.args[0], node.results[0]
        dim = sample_dim(base)
        indices = {dims: index for index, dims in traits.indices(node)}
        index = indices.pop(range(dim, dim + 1), None)
        kind = self._kind(index)
        if index is None or any(map(traits.is_mask, indices.values())):
            return False
        if isinstance(kind, _Inverse) and gathers:
            self._order.strides[result] = self._source_index(route).stride
            return not indices and self._kind(base) == _Data(route) and base.shape[dim] == kind.length
        if not isinstance(kind, _Index) or base in self.values or base.shape[dim] != kind.size:
            return False
        others = [value for value in node.inputs[1:] if value is not index]
        if node.inputs.count(index) > 1 or not self._are_rows(others, route):
            return False
        if not self._order.has_stride(base, kind.stride):
            return False
        if traits.has(node.op, Trait.PAIRED) and not _are_aligned(node.inputs[1:], dim):
            return False
        if gathers:
            if (length := _range_length(base)) is not None:
                self.values[result] = _Index(route, length, sizes.substitute(length, {"B": 1}))
                return True
            self._order.require_order(base)
            self.values[result] = _Data(route)
            return True
        self._order.require_order(base)
        self._order.strides[result] = kind.stride
        # Of several rows for one place the last wins, and a sort may order equal keys in any way.
        is_ambiguous = route.name == "sort" and _overwrites(node) and kind.size != kind.length
        return not is_ambiguous

    def _counts(self, histogram: Node) -> _Counts | None:
        """Matches a histogram of sorted keys. None may lie below the first bin, or all groups would shift."""
        keys, _, low, high = histogram.args
        route = self._sort_of.get(_original(keys))
        if route is None or route.named["descending"] or not _is_non_negative(route.args[0]):
            return None
        return _Counts(route) if low == 0 and isinstance(high, int | float) and high > 0 else None

    def is_histogram(self, node: Node) -> bool:
        return isinstance(self._kind(node.results[0]), _Counts)

    def _follow_groups(self, node: Node, route: Node) -> bool:
        kind, result = self._kind(node.args[0]), node.results[0]
        if isinstance(kind, _Counts | _Offsets) and _is_exact_copy(node):
            self.values[result] = kind
        elif isinstance(kind, _Counts) and node.name == "cumsum":
            self.values[result] = _Offsets(route)
        elif (
            node.name == "_grouped_mm"
            and isinstance(kind, _Data)
            and node.args[0].shape[:-1] == (kind.length,)
            and len(node.args[1].shape) == 3
            and [self._kind(value) for value in node.inputs[1:]] == [None, _Offsets(route)]
            and not sizes.has_batch(node.args[1].shape)
        ):
            self.values[result] = kind
        else:
            return False
        return True

    def _are_rows(self, values: list[Value], route: Node) -> bool:
        """Returns whether each is data in the route's order, or the same for all rows."""
        return all(
            self.values[value] == _Data(route)
            if value in self.values
            else not sizes.has_batch(value.shape) or _is_fill(value.node)
            for value in values
        )

    def _follow_rows(self, node: Node, route: Node) -> bool:
        arguments = list(leaves(node.args))
        if not traits.has(node.op, Trait.COPY) and any(isinstance(leaf, SizeOf) for leaf in arguments):
            return False
        if not self._are_rows([leaf for leaf in arguments if isinstance(leaf, Value)], route):
            return False
        if not sizes.has_batch(node.results[0].shape):
            return True  # the rules for reductions over the batch apply
        for value in node.results:
            self.values[value] = _Data(route) if sizes.has_batch(value.shape) else _Routed(route)
        return _keeps_rows(node, _Data(route).length)


def _starts_route(node: Node) -> bool:
    is_route = node.name == "nonzero" or (node.name == "sort" and len(node.args[0].shape) == 1)
    return is_route and sizes.batch_dim(node.args[0].shape) is not None


def _is_fill(node: Node | None) -> bool:
    if node and node.name == "detach":
        return _is_fill(node.args[0].node)
    return (
        node is not None
        and traits.has(node.op, Trait.FILL)
        and not isinstance(node.named.get("fill_value", node.named.get("s")), SizeOf)
    )


def _keeps_rows(node: Node, length: Expr) -> bool:
    """Returns whether each row of the results comes from that row of the arguments alone."""
    rows = [v for v in leaves(node.args) if isinstance(v, Value) and sizes.has_batch(v.shape)]
    if not rows or not sizes.has_batch(node.results[0].shape):
        return False
    source, result = rows[0], node.results[0]
    dim, new_dim = sample_dim(source), sample_dim(result)
    if node.name == "reshape":
        is_aligned = sizes.product(source.shape[:dim]) == sizes.product(result.shape[:new_dim])
        return is_aligned and _quotient(result.shape[new_dim], length) is not None
    if any(value.shape[sample_dim(value)] != result.shape[new_dim] for value in rows):
        return False
    return not traits.works_along_batch(node)


def _are_aligned(values: list[Value], dim: int) -> bool:
    lengths = {value.shape[dim] for value in values}
    return len(lengths) == 1 and sizes.has_batch(lengths)


def _overwrites(scatter: Node) -> bool:
    return not ("add" in scatter.name or scatter.named.get("accumulate") or scatter.named.get("reduce"))


def _quotient(size: Expr, divisor: Expr) -> Expr | None:
    """Divides two products, if the result is a positive integer at all sizes."""
    (number, factors), (other, others) = _factors(size), _factors(divisor)
    if other <= 0 or number % other or others - factors:
        return None
    return sizes.product([number // other, *(factors - others).elements()])


def _factors(size: Expr) -> tuple[int, Counter[Expr]]:
    parts = sizes.factors_of(sizes.product([size]))
    return (parts[0], Counter(parts[1:])) if isinstance(parts[0], int) else (1, Counter(parts))


def _is_exact_copy(node: Node) -> bool:
    """Returns whether the node copies small integers exactly."""
    is_wide = node.results[0].dtype in (torch.int32, torch.int64, torch.float32, torch.float64)
    return node.name in ("_to_copy", "clone", "detach") and is_wide


def _original(value: Value) -> Value:
    return _original(value.node.args[0]) if value.node and _is_exact_copy(value.node) else value


def _range_length(value: Value) -> Expr | None:
    """Returns ``n`` if the value is ``arange(n)`` over the batch, possibly with repetitions."""
    node = value.node
    if node is None or value.dtype not in (torch.int32, torch.int64):
        return None
    if traits.has(node.op, Trait.COPY) or node.name == "repeat":
        return _range_length(node.args[0])
    return value.shape[0] if _is_range(value) else None


def _is_range(value: Value) -> bool:
    node = value.node
    if node is None or node.name != "arange" or not sizes.has_batch(value.shape):
        return False
    return (node.named.get("start", 0), node.named.get("step", 1)) == (0, 1)


def _is_non_negative(value: Value) -> bool:
    """Returns whether it holds indices that an operator has chosen."""
    node = value.node
    if node is None or value.dtype not in (torch.int32, torch.int64):
        return False
    if traits.has(node.op, Trait.MOVE):
        return all(map(_is_non_negative, leaves(node.args[0])))
    has_indices = node.name in ("max", "min", "sort", "topk")
    return node.name in ("argmax", "argmin") or (has_indices and node.results[1:] == [value])
