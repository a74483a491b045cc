"""Sizes that depend on data, such as the number of elements that a mask selects.

No size expression of a manifest can hold one, so a graph reads it from the shape of a tensor.
"""

from collections.abc import Callable, Sequence

import torch

from ..ir import sizes
from ..ir.graph import Argument, Node, SizeOf, Value, aten, leaves, size_argument
from ..ir.sizes import Expr

_COMPARED_DEPTH = 8


class DataSizes:
    def __init__(self, emit: Callable[..., Value]) -> None:
        self._emit = emit
        self._known: dict[Expr, SizeOf] = {}
        self._selections: list[Node] = []

    def add(self, node: Node) -> None:
        if node.name == "nonzero":
            self._selections.append(node)
        if node.name == "live_rows":
            self._known[sizes.product(node.results[0].shape)] = SizeOf(node.results[0], 0, 2)
        for value in node.results:
            for dim, size in enumerate(value.shape):
                if sizes.is_count(size):
                    self._known.setdefault(size, SizeOf(value, dim, dim + 1))

    def selection(self, mask: Value) -> Value | None:
        """Finds an earlier ``nonzero`` of an equal mask, so ``x[y > 0]`` and ``y[y > 0]`` get one length."""
        found = (node for node in self._selections if _is_equal(node.args[0], mask, _COMPARED_DEPTH))
        return next((node.results[0] for node in found), None)

    def argument(self, size: Expr) -> Argument:
        """Turns a size into an argument. Computes with sizes from data through shapes of empty tensors."""
        if not sizes.depends_on_data([size]):
            return size_argument(size)
        if size not in self._known:
            operation, operands = sizes.operation(size), sizes.operands(size)
            if operation not in ("add", "max", "mul") or not all(map(_is_natural, operands)):
                raise NotImplementedError("a size that depends on the data can only be added and multiplied")
            if operation == "mul":
                empty = self._empty(operands)
            else:
                empty, like = self._empty(operands[:1]), Value(torch.bool, (0, size))
                for operand in operands[1:]:
                    term = self._empty([operand])
                    if operation == "max":  # add only the excess
                        term = self._emit(aten.slice.Tensor, like, term, 1, SizeOf(empty, 1, 2))
                    empty = self._emit(aten.cat.default, like, [empty, term], 1)
            self._known[size] = SizeOf(empty, 1, len(empty.shape))
        return self._known[size]

    def _empty(self, shape: Sequence[Expr]) -> Value:
        like = Value(torch.bool, (0, *shape))
        return self._emit(aten.empty.memory_format, like, [0, *map(self.argument, shape)], dtype=torch.bool)


def _is_natural(size: Expr) -> bool:
    if isinstance(size, tuple):
        return sizes.is_count(size) or (size[0] in ("add", "max", "mul") and all(map(_is_natural, size[1:])))
    return isinstance(size, str) or (isinstance(size, int) and size >= 0)


def _is_equal(left: Argument, right: Argument, depth: int) -> bool:
    if left is right or not (isinstance(left, Value) and isinstance(right, Value)):
        return type(left) is type(right) and bool(left == right)
    one, other = left.node, right.node
    if not (depth and one and other and one.op is other.op and left.shape == right.shape):
        return False
    ours, theirs = list(leaves(one.args)), list(leaves(other.args))
    return (
        one.outputs.index(left) == other.outputs.index(right)
        and len(ours) == len(theirs)
        and all(_is_equal(a, b, depth - 1) for a, b in zip(ours, theirs, strict=True))
    )
