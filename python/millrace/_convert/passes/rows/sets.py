"""Sets of rows, as the nodes that compute them from a microbatch."""

from collections.abc import Iterable
from dataclasses import dataclass, field

import torch

from ...ir import sizes
from ...ir.graph import Argument, Node, Operator, Value, aten, shape_argument, size_argument
from ...ir.operators import millrace
from ...ir.sizes import Expr, Shape
from .axes import Grid, code
from .known import Known

_MAX_ORIGINS = 4  # a loop over positions would unite a set for each

Attention = tuple[Value | None, bool]  # its mask, and whether it is causal


@dataclass(eq=False)
class RowSet:
    """A set of live rows. ``rows`` and ``live`` are the results of ``millrace::live_rows``.

    ``origins`` are the nodes that leave the other rows unread. If the set has the keys that some ``queries``
    read, it does so through ``attentions``. If it has one of each group of equal rows, the others are copied
    from their ``sources``.
    """

    grid: Grid
    rows: Value
    live: Value
    origins: set[Node] = field(default_factory=set)
    subsets: set["RowSet"] = field(default_factory=set)
    queries: "RowSet | None" = None
    attentions: tuple[Attention, ...] = ()
    sources: Value | None = None
    is_full: bool = False


def is_same_grid(one: Grid, other: Grid) -> bool:
    return list(map(code, one)) == list(map(code, other))


class RowSets:
    """Creates and unites sets of rows. None stands for all rows."""

    def __init__(self, known: Known) -> None:
        self._known = known
        self._sets: dict[Value, RowSet] = {}  # by mask

    def mask(self, op: Operator, shape: Shape, *args: Argument, **kwargs: Argument) -> Value:
        return self._known.emit(op, torch.bool, shape, *args, **kwargs)

    def empty_mask(self, grid: Grid) -> Value:
        return self.mask(aten.zeros.default, grid, shape_argument(grid), dtype=torch.bool)

    def full_mask(self, shape: Shape) -> Value:
        return self.mask(aten.ones.default, shape, shape_argument(shape), dtype=torch.bool)

    def of_all_rows(self, grid: Grid) -> RowSet:
        rows = self.of_mask(self.full_mask(grid), [])
        rows.is_full = True
        return rows

    def of_mask(self, mask: Value, origins: Iterable[Node], *subsets: RowSet) -> RowSet:
        if mask not in self._sets:
            grid = mask.shape[0], mask.shape[1]
            # Negative numbers, because the trace has numbered its own counts.
            counts = [("count", -1 - 2 * len(self._sets) - dim, size) for dim, size in enumerate(grid)]
            rows, live = Value(torch.int64, tuple(counts)), Value(torch.bool, grid)
            args = [mask, *shape_argument([*grid, sizes.product(grid)])]
            self._known.add(Node(millrace.live_rows.default, args, [rows, live]))
            self._sets[mask] = RowSet(grid, rows, live)
        result = self._sets[mask]
        result.origins.update(origins)
        result.subsets.update([result], *(subset.subsets for subset in subsets))
        return result

    def union(self, one: RowSet, other: RowSet) -> RowSet | None:
        origins = one.origins | other.origins
        if not is_same_grid(one.grid, other.grid):
            return None
        for larger in (one, other):
            if {one, other} <= larger.subsets:
                larger.origins = origins
                return larger
        if len(origins) > _MAX_ORIGINS:
            return None
        return self.of_mask(
            self.mask(aten.logical_or.default, one.grid, one.live, other.live), origins, one, other
        )

    def attended(self, queries: RowSet, attention: Attention, keys: Expr) -> RowSet | None:
        """Returns the keys that the queries read. Self-attention takes the closure, so blocks share a set."""
        if attention == (None, False):
            return None
        grid, first, attentions = (queries.grid[0], keys), queries, [attention]
        transitive = is_same_grid(grid, queries.grid)
        if transitive and queries.is_full:
            return queries
        if transitive and queries.queries and is_same_grid(queries.queries.grid, grid):
            first, attentions = queries.queries, list(dict.fromkeys([*queries.attentions, attention]))
        masks, causal = [mask for mask, _ in attentions], [int(flag) for _, flag in attentions]
        mask = self.mask(
            millrace.attended_rows.default, grid, first.live, masks, causal, size_argument(keys), transitive
        )
        subsets = [
            each
            for each in self._sets.values()
            if each.queries in first.subsets and set(each.attentions) <= set(attentions) and each.grid == grid
        ]
        result = self.of_mask(mask, queries.origins, *subsets, *([queries] if transitive else []))
        result.queries, result.attentions = first, tuple(attentions)
        return result
