"""Follows the order of samples within a dimension that has merged the batch with others.

The numerical check cannot replace this: equal samples or zero weights hide a wrong order.
"""

from .. import sizes
from ..graph import Node, Value
from ..shares import Indivisible
from ..sizes import Expr
from ..trace import Trace

_SAME_FOR_ALL_SAMPLES = {"empty", "empty_strided", "expand", "full", "ones", "zeros"}
_KEEP_STRIDE = {"cat", "repeat", "slice", "split", "split_with_sizes"}
_SAMPLES = 100003  # a prime that divides no other size


class SampleOrder:
    """A value's stride is the distance between two samples in that dimension: ``T`` for a flattened
    ``[B, T]``, and 1 for a flattened ``[T, B]``. A value that is the same for all samples has none.

    Raises ``Indivisible`` where an operator mixes two orders.
    """

    def __init__(self, trace: Trace) -> None:
        self._symbols = trace.hints | {"B": _SAMPLES}
        self._strides: dict[Value, Expr] = {
            value: 1 for value in trace.inputs if sizes.has_batch(value.shape)
        }
        for node in trace.nodes:
            for value in node.results:
                if sizes.has_batch(value.shape) and (stride := self._stride(node, value)) is not None:
                    number = self._number(stride)
                    if not number or self._number(_per_sample(value)) % number:
                        raise Indivisible(node, "rearranges the samples of the batch")
                    self._strides[value] = stride

    def rows(self, value: Value) -> Expr:
        """How often the samples start again, in row-major order."""
        repeats = ("floordiv", _per_sample(value), self._strides.get(value, 1))
        return sizes.product([*value.shape[: _dim(value)], repeats])

    def _number(self, expr: Expr) -> int:
        return int(sizes.evaluate(expr, self._symbols))

    def _stride(self, node: Node, value: Value) -> Expr | None:
        own, sources = _per_sample(value), [each for each in node.inputs if each in self._strides]
        if not self._number(sizes.product(value.shape)):
            return None
        if not sources:
            is_derived = any(sizes.has_batch(each.shape) for each in node.inputs)
            return None if is_derived or node.name in _SAME_FOR_ALL_SAMPLES else own
        if node.name == "reshape":
            before = sizes.product([self._strides[sources[0]], *sources[0].shape[_dim(sources[0]) + 1 :]])
            after = sizes.product(value.shape[_dim(value) + 1 :])
            stride, rest = divmod(self._number(before), self._number(after))
            return 0 if rest else own if stride == self._number(own) else ("floordiv", before, after)
        if node.name not in _KEEP_STRIDE:
            if all(self._number(self._strides[each]) == self._number(_per_sample(each)) for each in sources):
                return own
            sources = [each for each in sources if self._number(_per_sample(each)) == self._number(own)]
        strides = {self._number(self._strides[each]) for each in sources}
        return self._strides[sources[0]] if len(strides) == 1 else 0


def _dim(value: Value) -> int:
    return next(dim for dim, size in enumerate(value.shape) if "B" in sizes.symbols(size))


def _per_sample(value: Value) -> Expr:
    return sizes.substitute(value.shape[_dim(value)], {"B": 1})
