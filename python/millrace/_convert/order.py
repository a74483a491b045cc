"""Follows the order of samples within a dimension that has merged the batch with others.

The numerical check cannot replace this: equal samples or zero weights hide a wrong order.
"""

from . import sizes
from .graph import Node, Value
from .rejection import module_name
from .sizes import Expr
from .trace import Trace

_SAME_FOR_ALL_SAMPLES = {"empty", "empty_strided", "expand", "full", "ones", "zeros"}
_KEEP_STRIDE = {"cat", "repeat", "slice", "split", "split_with_sizes"}
_SAMPLES = 100003  # a prime that divides no other size


class Indivisible(Exception):
    def __init__(self, node: Node, what: str) -> None:
        super().__init__(f"{module_name(node.path)} {what} ({node.name})")


class SampleOrder:
    """A value's stride is the distance between two samples in that dimension: ``T`` for a flattened
    ``[B, T]``, and 1 for a flattened ``[T, B]``. A value that is the same for all samples has none.

    A concatenation of different strides has none either. Only a loss may use one, and then
    the numerical check decides.
    """

    def __init__(self, trace: Trace) -> None:
        self._symbols = trace.hints | {"B": _SAMPLES}
        self.strides: dict[Value, Expr] = {value: 1 for value in trace.inputs if sizes.has_batch(value.shape)}
        self.positions: dict[Value, Node] = {}  # computed from arange(B), and that node
        self.concatenated: dict[Value, Node] = {}

    def add(self, node: Node) -> None:
        """Raises ``Indivisible`` where an operator mixes two orders."""
        origin = next(filter(None, map(self.concatenated.get, node.inputs)), None)
        for value in node.results:
            if not sizes.has_batch(value.shape):
                continue
            if origin:
                self.concatenated[value] = origin
            elif (stride := self._stride(node, value)) is not None:
                number = self._number(stride)
                if number and not self._number(per_sample(value)) % number:
                    self.strides[value] = stride
                elif node.name == "cat" and node.args[1] % len(value.shape) == sample_dim(value):
                    self.concatenated[value] = node
                else:
                    raise Indivisible(node, "rearranges the samples of the batch")

    def has_stride(self, value: Value, stride: Expr) -> bool:
        return self._number(self.strides.get(value, stride)) == self._number(stride)

    def require_order(self, value: Value) -> None:
        """Raises unless each entry belongs to a known sample, and does not depend on its position."""
        if value in self.positions:
            raise Indivisible(self.positions[value], "depends on a sample's position in the batch")
        if value in self.concatenated:
            raise Indivisible(self.concatenated[value], "rearranges the samples of the batch")

    def repeats(self, value: Value) -> Expr:
        """How often the samples start again, in row-major order."""
        repeats = ("floordiv", per_sample(value), self.strides.get(value, 1))
        return sizes.product([*value.shape[: sample_dim(value)], repeats])

    def _number(self, expr: Expr) -> int:
        return int(sizes.evaluate(expr, self._symbols))

    def _stride(self, node: Node, value: Value) -> Expr | None:
        own, sources = per_sample(value), [each for each in node.inputs if each in self.strides]
        if not self._number(sizes.product(value.shape)):
            return None
        if not sources:
            is_derived = any(sizes.has_batch(each.shape) for each in node.inputs)
            return None if is_derived or node.name in _SAME_FOR_ALL_SAMPLES else own
        if node.name == "reshape":
            before = sizes.product(
                [self.strides[sources[0]], *sources[0].shape[sample_dim(sources[0]) + 1 :]]
            )
            after = sizes.product(value.shape[sample_dim(value) + 1 :])
            stride, rest = divmod(self._number(before), self._number(after))
            return 0 if rest else own if stride == self._number(own) else ("floordiv", before, after)
        if node.name not in _KEEP_STRIDE:
            if all(self._number(self.strides[each]) == self._number(per_sample(each)) for each in sources):
                return own
            sources = [each for each in sources if self._number(per_sample(each)) == self._number(own)]
        strides = {self._number(self.strides[each]) for each in sources}
        return self.strides[sources[0]] if len(strides) == 1 else 0


def sample_dim(value: Value) -> int:
    return next(dim for dim, size in enumerate(value.shape) if "B" in sizes.symbols(size))


def per_sample(value: Value) -> Expr:
    return sizes.substitute(value.shape[sample_dim(value)], {"B": 1})
