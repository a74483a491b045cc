"""Follows the order of samples within a dimension that has merged the batch with others.

The numerical check cannot replace this: equal samples or zero weights hide a wrong order.
"""

import sys
from collections import defaultdict

from ..ir import sizes, traits
from ..ir.graph import Node, Size, Value
from ..ir.sizes import Expr
from ..ir.trace import Trace
from ..ir.traits import Trait
from ..rejection import module_name

_SAMPLES, _OTHER_LENGTH = 100003, 1009  # primes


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
        # A custom backward pass keeps the symbols under which it was traced.
        self._symbols = defaultdict(lambda: _OTHER_LENGTH, trace.hints | {"B": _SAMPLES})
        self.strides: dict[Value, Expr] = {value: 1 for value in trace.inputs if sizes.has_batch(value.shape)}
        self.positions: dict[Value, Node] = {}  # computed from arange(B), and that node
        self.concatenated: dict[Value, Node] = {}

    def add(self, node: Node) -> None:
        """Follows a node. Raises ``Indivisible`` if it mixes two orders."""
        origin = next(filter(None, map(self.concatenated.get, node.inputs)), None)
        for value in node.results:
            if not sizes.has_batch(value.shape):
                continue
            if origin:
                self.concatenated[value] = origin
            elif (stride := self._stride(node, value)) is not None:
                number = self.number(stride)
                if number and not self.number(per_sample(value)) % number:
                    self.strides[value] = stride
                elif node.name == "cat" and node.args[1] % len(value.shape) == sample_dim(value):
                    self.concatenated[value] = node
                else:
                    raise Indivisible(node, "rearranges the samples of the batch")

    def require_same_order(self, node: Node) -> None:
        """Raises if a node that reduces over the batch pairs the rows of different samples."""
        if len({self.number(self.strides[each]) for each in node.inputs if each in self.strides}) > 1:
            raise Indivisible(node, "rearranges the samples of the batch")

    def has_stride(self, value: Value, stride: Expr) -> bool:
        return self.number(self.strides.get(value, stride)) == self.number(stride)

    def require_order(self, value: Value) -> None:
        """Raises unless each entry belongs to a known sample, and does not depend on its position."""
        if value in self.positions:
            raise Indivisible(self.positions[value], "depends on a sample's position in the batch")
        if value in self.concatenated:
            raise Indivisible(self.concatenated[value], "rearranges the samples of the batch")

    def repeats(self, value: Value) -> Expr:
        """Returns how often the samples start again in the value, in row-major order."""
        repeats = ("floordiv", per_sample(value), self.strides.get(value, 1))
        return sizes.product([*value.shape[: sample_dim(value)], repeats])

    def number(self, expr: Expr) -> int:
        """Evaluates a size at the traced lengths, and at a number of samples that divides no other size."""
        return int(sizes.evaluate(expr, self._symbols))

    def _stride(self, node: Node, value: Value) -> Expr | None:
        own, sources = per_sample(value), [each for each in node.inputs if each in self.strides]
        if not self.number(sizes.product(value.shape)):
            return None
        if not sources:
            is_derived = any(sizes.has_batch(each.shape) for each in node.inputs)
            return None if is_derived or traits.has(node.op, Trait.FILL | Trait.COPY) else own
        if node.name == "reshape":
            before = sizes.product(
                [self.strides[sources[0]], *sources[0].shape[sample_dim(sources[0]) + 1 :]]
            )
            after = sizes.product(value.shape[sample_dim(value) + 1 :])
            stride, rest = divmod(self.number(before), self.number(after))
            return 0 if rest else own if stride == self.number(own) else ("floordiv", before, after)
        if traits.has(node.op, Trait.SPLICE):
            if not self._cuts_between_batches(node, self.number(self.strides[sources[0]])):
                return 0
        else:
            if all(self.number(self.strides[each]) == self.number(per_sample(each)) for each in sources):
                return own
            sources = [each for each in sources if self.number(per_sample(each)) == self.number(own)]
        strides = {self.number(self.strides[each]) for each in sources}
        return self.strides[sources[0]] if len(strides) == 1 else 0

    def _cuts_between_batches(self, node: Node, stride: int) -> bool:
        """Whether a slice along the samples starts at the first, ends at the last, and leaves none out."""
        if "start" not in node.named or not traits.works_along_batch(node):
            return True
        for bound in (node.named["start"], node.named["end"]):
            number = self.number(bound.expr) if isinstance(bound, Size) else bound or 0
            if not isinstance(number, int) or (number < sys.maxsize and number % (_SAMPLES * stride)):
                return False
        return bool(node.named["step"] == 1)


def sample_dim(value: Value) -> int:
    return next(dim for dim, size in enumerate(value.shape) if "B" in sizes.symbols(size))


def per_sample(value: Value) -> Expr:
    return sizes.substitute(value.shape[sample_dim(value)], {"B": 1})
