"""Rewrites a layer to compute only the tokens at ``positions``.

A value is computed for those tokens if its operator keeps tokens apart. Any other is computed whole, as the
model wrote it, and the part takes its tokens from it. That is how it gets its position ids and shifted
labels. It fails for a value that depends on activations, because the part has only its own. Attention and
sums over all tokens are the exceptions: the runtime makes them read the other parts.
"""

from collections import defaultdict
from dataclasses import replace

import torch
from torch import Tensor

from ...ir import sizes, traits
from ...ir.graph import (
    Argument,
    Node,
    Operator,
    SizeOf,
    Value,
    aten,
    bind,
    map_leaves,
    needed,
    shape_argument,
    size_argument,
)
from ...ir.operators import millrace
from ...ir.sizes import Expr, Shape
from ...ir.traits import Trait
from ..cuts import Layer
from ..rows.axes import Axis, row_operands

OWN_LENGTH = "L"
_MEAN, _SUM = 1, 2
_NLL = ("nll_loss_forward", "nll_loss2d_forward")

_Operands = dict[tuple[int, Value], Axis]  # the divided ones, with the number of their argument

torch.library.register_fake("millrace::sum_over_parts", Tensor.clone)
# Each part has a term of the gradient of what is equal on all parts.
torch.library.register_autograd(
    "millrace::sum_over_parts", lambda ctx, gradient: millrace.sum_over_parts(gradient)
)


class StaysWhole(Exception):
    """Says why a layer needs all tokens."""


def token_dim(value: Value, length: str) -> int:
    """Returns the dimension along which a value is divided between layers, or -1 if it is not."""
    dim = _only_dim(value, length)
    return dim if dim is not None and value.shape[dim] == length else -1


def divided(layer: Layer, length: str, positions: Value) -> Layer:
    """Returns the layer for a part of the tokens. Raises ``StaysWhole``."""
    if layer.updates:
        raise StaysWhole("it updates a buffer")
    return _TokenDivider(layer, length, positions).run()


def _has_tokens(size: Expr, length: str) -> bool:
    """Returns whether the size is the length, times factors that do not depend on it."""
    return [factor for factor in sizes.factors_of(size) if length in sizes.symbols(factor)] == [length]


def _only_dim(value: Value, length: str) -> int | None:
    dims = [dim for dim, size in enumerate(value.shape) if length in sizes.symbols(size)]
    return dims[0] if len(dims) == 1 and _has_tokens(value.shape[dims[0]], length) else None


def _mixes(node: Node) -> StaysWhole:
    place = f" in '{node.path}'" if node.path else ""
    return StaysWhole(f"the operator '{node.name}'{place} is not known to keep tokens apart")


def _summed_operands(node: Node, length: str) -> _Operands | None:
    """Returns None unless the node is a sum or a mean that has terms for each token."""
    result = node.results[0]
    if length in sizes.symbols(sizes.product(result.shape)) or result.dtype.is_complex:
        return None
    is_loss = node.named.get("reduction") in (_MEAN, _SUM) and traits.has(node.op, Trait.LOSS)
    is_elementwise = is_loss and traits.has(node.op, Trait.ELEMENTWISE)
    if not (node.name in ("sum", "mean") or is_elementwise or (is_loss and node.name in _NLL)):
        return None
    operands = {}
    for index, value in enumerate(node.args):
        if isinstance(value, Value) and (index < 2 or length in sizes.symbols(sizes.product(value.shape))):
            if (dim := _only_dim(value, length)) is None or (index > 1 and not is_elementwise):
                return None
            operands[index, value] = Axis(dim)
    places = {axis.dim - len(value.shape) for (_, value), axis in operands.items()}
    return None if is_elementwise and len(places) > 1 else operands


class _TokenDivider:
    def __init__(self, layer: Layer, length: str, positions: Value) -> None:
        self._layer, self._length, self._positions = layer, length, positions
        self._activations = {value for value in layer.previous if self._boundary_axis(value)}
        self._sums: dict[Node, _Operands] = {}
        self._made: dict[tuple[Value, Axis | None], Value] = {}  # None: whole
        self._nodes: list[Node] = []

    def run(self) -> Layer:
        layer = self._layer
        self._find_activations()
        for value in layer.previous:
            if axis := self._boundary_axis(value):
                self._made[value, axis] = replace(value, shape=self._own_shape(value, axis))
        previous = [self._value(value, self._boundary_axis(value)) for value in layer.previous]
        for node, axis, operands in self._steps():
            self._add(node, axis, operands)
        outputs = [self._value(value, self._boundary_axis(value)) for value in layer.outputs]
        return replace(layer, nodes=needed(self._nodes, outputs), previous=previous, outputs=outputs)

    def _boundary_axis(self, value: Value) -> Axis | None:
        dim = token_dim(value, self._length)
        return Axis(dim) if dim >= 0 else None

    def _find_activations(self) -> None:
        """Finds the values that no part can compute whole."""
        length = self._length
        for node in self._layer.nodes:
            if node.name == "attention" and any(each.shape[2] != length for each in node.args[:3]):
                raise StaysWhole(f"the attention in '{node.path}' reads a sequence of another length")
            if node.name != "attention" and self._activations.isdisjoint(node.inputs):
                continue
            if operands := _summed_operands(node, length):
                self._sums[node] = operands
            elif all(any(_has_tokens(size, length) for size in value.shape) for value in node.results):
                self._activations.update(node.results)
            else:
                raise _mixes(node)
        outputs = self._layer.outputs
        if any(value in self._activations and not self._boundary_axis(value) for value in outputs):
            raise StaysWhole("the tokens of one of its outputs have no dimension of their own")
        if not self._activations and not any(map(self._boundary_axis, outputs)):
            raise StaysWhole("it has no tokens")

    def _steps(self) -> list[tuple[Node, Axis | None, _Operands]]:
        """Lists each node once for every form in which its results are needed."""
        wanted = defaultdict[Value, list[Axis | None]](list)
        for value in self._layer.outputs:
            wanted[value].append(self._boundary_axis(value))
        steps = []
        for node in reversed(self._layer.nodes):
            forms: dict[Axis | None, _Operands] = {}
            for axis in dict.fromkeys(axis for value in node.results for axis in wanted[value]):
                if axis and (operands := self._token_operands(node, axis)):
                    forms[axis] = operands
                elif self._activations.isdisjoint(node.results):
                    forms[None] = self._sums.get(node, {})
                else:
                    raise _mixes(node)
            for axis, operands in forms.items():
                steps.append((node, axis, operands))
                for index, argument in enumerate(node.args):
                    for value in Node(node.op, [argument], []).inputs:
                        if value in self._activations and (index, value) not in operands:
                            raise _mixes(node)
                        wanted[value].append(operands.get((index, value)))
        return steps[::-1]

    def _token_operands(self, node: Node, axis: Axis) -> _Operands:
        """Returns those that give the results' tokens along ``axis``; none if the node may mix them."""
        length, args = self._length, node.args
        if not all(axis.dim < len(v.shape) and _has_tokens(v.shape[axis.dim], length) for v in node.results):
            return {}
        if node.name == "attention":
            operands = {(index, args[index]): axis for index in range(3)}
            if args[3] is not None and args[3].shape[-2:-1] == (length,):
                operands[3, args[3]] = Axis(len(args[3].shape) - 2)
            return operands if axis == Axis(2) else {}
        if node.name == "embedding":
            is_free = axis.dim < len(args[1].shape) and not node.named["scale_grad_by_freq"]
            return {(1, args[1]): axis} if is_free else {}
        found = row_operands(node, (axis,), (length,)) or []
        return {(each.argument, each.value): each.axes[0] for each in found if each.axes[0]}

    def _own_shape(self, value: Value, axis: Axis) -> Shape:
        own = sizes.substitute(value.shape[axis.dim], {self._length: OWN_LENGTH})
        return (*value.shape[: axis.dim], own, *value.shape[axis.dim + 1 :])

    def _value(self, value: Value, axis: Axis | None) -> Value:
        if axis is None:
            return self._made.get((value, None), value)
        if (value, axis) not in self._made:
            self._made[value, axis] = self._taken(self._value(value, None), axis)
        return self._made[value, axis]

    def _taken(self, whole: Value, axis: Axis) -> Value:
        """Selects the part's tokens."""
        dim, shape, own = axis.dim, whole.shape, self._own_shape(whole, axis)
        if shape[dim] == self._length:
            return self._emit(aten.index_select.default, whole.dtype, own, whole, dim, self._positions)
        if axis.step != 1 or not _has_tokens(shape[dim], self._length):
            raise StaysWhole("it flattens its tokens with a later dimension")
        outer = sizes.substitute(shape[dim], {self._length: 1})
        apart = self._reshaped(whole, (*shape[:dim], outer, self._length, *shape[dim + 1 :]))
        return self._reshaped(self._taken(apart, Axis(dim + 1)), own)

    def _add(self, node: Node, axis: Axis | None, operands: _Operands) -> None:
        def argument(index: int) -> Argument:
            def mapped(leaf: Argument) -> Argument:
                if isinstance(leaf, SizeOf):
                    return replace(leaf, value=self._value(leaf.value, None))
                return self._value(leaf, operands.get((index, leaf))) if isinstance(leaf, Value) else leaf

            arguments: Argument = map_leaves(node.args[index], mapped)
            return arguments

        results = {v: replace(v, shape=self._own_shape(v, axis) if axis else v.shape) for v in node.results}
        args = list(map(argument, range(len(node.args))))
        own = replace(node, args=args, outputs=[each and results[each] for each in node.outputs])
        if axis and node.name in ("expand", "reshape"):
            own.args[1] = shape_argument(own.results[0].shape)
        elif axis and node.name == "slice" and node.named["dim"] % len(own.results[0].shape) == axis.dim:
            own.args[2:] = [None, None, 1]  # it keeps all tokens
        self._nodes.append(own)
        if node in self._sums:
            results = dict(zip(node.results, self._totals(node, own), strict=True))
        self._made.update(((value, axis), result) for value, result in results.items())

    def _totals(self, node: Node, own: Node) -> list[Value]:
        """Makes ``own`` compute the part's term of a sum or mean. Returns the results over all tokens."""
        shape, is_mean = node.args[0].shape, node.name == "mean" or node.named.get("reduction") == _MEAN
        if node.name == "mean":
            own.set_op(aten.sum.dim_IntList if "dim" in node.named else aten.sum.default)
        elif is_mean:
            own.set("reduction", _SUM)
        totals = list(map(self._summed, own.results))
        if is_mean:
            terms = sizes.product(shape[dim] for dim in node.named.get("dim") or range(len(shape)))
            count = totals[1] if node.name in _NLL else size_argument(terms)
            totals[0] = self._emit(aten.div.Tensor, totals[0].dtype, totals[0].shape, totals[0], count)
        return [self._cast(total, value.dtype) for total, value in zip(totals, node.results, strict=True)]

    def _summed(self, term: Value) -> Value:
        term = self._cast(term, torch.float32 if term.dtype == torch.float32 else torch.float64)
        return self._emit(millrace.sum_over_parts.default, term.dtype, term.shape, term)

    def _cast(self, value: Value, dtype: torch.dtype) -> Value:
        if value.dtype == dtype:
            return value
        return self._emit(aten._to_copy.default, dtype, value.shape, value, dtype=dtype)

    def _reshaped(self, value: Value, shape: Shape) -> Value:
        return self._emit(aten.reshape.default, value.dtype, shape, value, shape_argument(shape))

    def _emit(
        self, op: Operator, dtype: torch.dtype, shape: Shape, /, *args: Argument, **kwargs: Argument
    ) -> Value:
        result = Value(dtype, shape)
        self._nodes.append(Node(op, bind(op, args, kwargs), [result]))
        return result
