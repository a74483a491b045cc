"""Follows the rows of a tensor through the operators that keep rows apart."""

import functools
import importlib
import itertools
import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from ...ir import sizes, traits
from ...ir.graph import Node, Value, leaves
from ...ir.sizes import Expr
from ...ir.traits import Trait

sympy: Any = importlib.import_module("sympy")  # PyTorch's dependency, which has no type annotations

Grid = tuple[Expr, Expr]  # the numbers of samples and of positions

_PRIMES = filter(sympy.isprime, itertools.count(1 << 40))
_prime_of: dict[object, int] = defaultdict(_PRIMES.__next__)


class Axis(NamedTuple):
    """Where samples or positions lie. ``step`` is the ``code`` of their distance within ``dim``."""

    dim: int
    step: int = 1


Axes = tuple[Axis, ...]  # of the samples and of the positions


class Operand(NamedTuple):
    """An argument of a node that has rows. An axis is None where the operand is broadcast along it."""

    argument: int
    value: Value
    axes: tuple[Axis | None, ...]

    @property
    def own_axes(self) -> Axes | None:
        return None if None in self.axes else tuple(filter(None, self.axes))


def _polynomial(size: Expr) -> object:
    if isinstance(size, tuple) and size[0] in ("add", "mul"):
        return (sympy.Add if size[0] == "add" else sympy.Mul)(*map(_polynomial, size[1:]))
    return sympy.Integer(size) if isinstance(size, int) else sympy.Symbol(str(size))


@functools.cache
def code(size: Expr) -> int:
    """Encodes a size with a prime for each irreducible factor, so codes divide only where sizes always do."""
    if isinstance(size, int):
        return size
    number, factors = sympy.factor_list(_polynomial(size))
    return abs(int(number)) * math.prod(_prime_of[factor] ** int(power) for factor, power in factors)


def _elements(shape: Sequence[Expr]) -> int:
    return math.prod(map(code, shape))


def can_pack(shape: Sequence[Expr], axes: Axes, grid: Grid) -> bool:
    """Returns whether the dimensions of the axes hold nothing else."""
    return _elements([shape[dim] for dim in {axis.dim for axis in axes}]) == _elements(grid)


def row_operands(node: Node, axes: Axes, grid: Sequence[Expr]) -> list[Operand] | None:
    """Finds the operands with rows, for results with these axes. None unless the node keeps rows apart."""
    values = [*node.inputs, *node.results]
    if node.is_extension or any(sizes.depends_on_data(value.shape) or 0 in value.shape for value in values):
        return None
    if len({len(value.shape) for value in node.results}) > 1:
        return None
    try:
        operands = [
            Operand(
                index,
                value,
                tuple(_source(node, index, value, *pair) for pair in zip(axes, grid, strict=True)),
            )
            for index, argument in enumerate(node.args)
            for value in leaves(argument)
            if isinstance(value, Value)
        ]
    except _MixesRows:
        return None
    return [each for each in operands if any(each.axes)] if any(each.own_axes for each in operands) else None


class _MixesRows(Exception):
    pass


def _source(node: Node, index: int, value: Value, axis: Axis, size: Expr) -> Axis | None:
    shape = node.results[0].shape
    if node.name == "reshape":
        return _reshaped(shape, value.shape, axis, size)
    dim = _source_dim(node, index, value, axis.dim)
    if dim is None:
        return None
    if not 0 <= dim < len(value.shape) or code(value.shape[dim]) != code(shape[axis.dim]):
        raise _MixesRows
    return Axis(dim, axis.step)


def _reshaped(shape: Sequence[Expr], source: Sequence[Expr], axis: Axis, size: Expr) -> Axis:
    stride = axis.step * _elements(shape[axis.dim + 1 :])
    for dim in range(len(source)):
        step, rest = divmod(stride, _elements(source[dim + 1 :]))
        if not rest and code(source[dim]) % (step * code(size)) == 0:
            return Axis(dim, step)
    raise _MixesRows


def _source_dim(node: Node, index: int, value: Value, dim: int) -> int | None:
    """Returns the dimension of argument ``index`` that becomes dimension ``dim`` of the results."""
    name, rank, own_rank = node.name, len(node.results[0].shape), len(value.shape)
    is_elementwise = traits.has(node.op, Trait.ELEMENTWISE) and not traits.has(node.op, Trait.LOSS)
    if is_elementwise or (name, index) == ("addmm", 0):
        own = dim + own_rank - rank
        return None if own < 0 or value.shape[own] == 1 else own
    if name == "row_kernel" and dim == 0:
        return 0
    if name in ("mm", "addmm") and dim == 0:
        return 0 if index == (name == "addmm") else None
    named = node.named
    if name == "native_layer_norm" and dim < rank - len(named["normalized_shape"]):
        return None if index else dim
    if name == "slice" and value.shape == node.results[0].shape:
        return dim
    if name == "permute":
        return int(named["dims"][dim] % rank)
    if name in ("t", "transpose"):
        one, other = named.get("dim0", 0) % rank, named.get("dim1", 1) % rank
        return int({one: other, other: one}.get(dim, dim))
    dims = [] if named.get("dim") is None else list(leaves(named["dim"]))
    if name in ("stack", "unsqueeze") and dim != dims[0] % rank:
        return dim - int(dim > dims[0] % rank)
    if dims and (traits.has(node.op, Trait.ALONG_DIM) or name == "gather"):
        kept = [own for own in range(own_rank) if own not in {each % own_rank for each in dims}]
        if rank < own_rank:
            return kept[dim]
        if dim in kept:
            return dim
    raise _MixesRows


def is_grid(grid: Grid) -> bool:
    return sizes.batch_dim(grid) is not None and not sizes.depends_on_data(grid) and min(map(code, grid)) > 1
