"""Follows the values that are computed from ``arange(B)``, which restarts in every part of a batch.

Such a value may only serve as each sample's index of its own rows, and no other index may select samples.
The numerical check cannot replace this rule: on three samples, ``arange(B) % 4`` looks like ``arange(B)``.
"""

from typing import NamedTuple

from ..ir import sizes, traits
from ..ir.graph import Argument, Node, Size, Value, leaves
from ..ir.traits import Trait
from .order import Indivisible, SampleOrder, per_sample, sample_dim


class _AffineIndex(NamedTuple):
    """Integers of the form ``step * sample + offset``. ``largest`` offset: None if it depends on data."""

    step: int
    largest: int | None


class Positions:
    """Follows sample positions through a trace's nodes, which it takes in their order."""

    def __init__(self, order: SampleOrder) -> None:
        self._order = order
        self._indices: dict[Value, _AffineIndex] = {}

    def add(self, node: Node) -> list[Value]:
        """Follows a node, and returns its indices of each sample's own rows. Raises ``Indivisible``."""
        own = self._own_indices(node)
        origins = self._order.positions
        others = list(node.inputs)
        for index in own:
            others.remove(index)
        sources = [origins[value] for value in others if value in origins]
        if sources and not any(sizes.has_batch(value.shape) for value in node.results):
            raise Indivisible(sources[0], "depends on a sample's position in the batch")
        if sources or (node.name == "arange" and sizes.has_batch(node.results[0].shape)):
            origins.update(dict.fromkeys(node.results, sources[0] if sources else node))
            if index_form := self._form(node):
                self._indices.update(dict.fromkeys(node.results, index_form))
        return own

    def alias(self, value: Value, original: Value) -> None:
        if original in self._order.positions:
            self._order.positions[value] = self._order.positions[original]
        if original in self._indices:
            self._indices[value] = self._indices[original]

    def may_be_negative(self, index: Value) -> bool:
        return self._indices[index].largest is None

    def _own_indices(self, node: Node) -> list[Value]:
        found = traits.indices(node)
        pairs = [(index, node.args[0], dims) for index, dims in found if not traits.is_mask(index)]
        if node.name.startswith("_embedding_bag"):
            pairs.append((node.args[2], node.args[1], range(1)))
        places = {sample_dim(v) - len(v.shape) for v, _, _ in pairs if sizes.has_batch(v.shape)}
        own = []
        for index, base, dims in pairs:
            if sizes.has_batch(base.shape[dim] for dim in dims):
                rows = sizes.substitute(sizes.product(base.shape[dim] for dim in dims), {"B": 1})
                form, step = self._indices.get(index), self._order.number(rows)
                is_own = form is not None and form.step == step and (form.largest or 0) < step
                in_order = sample_dim(base) == dims[0] and self._order.has_stride(base, per_sample(base))
                if not (is_own and in_order and len(places) == 1):
                    raise Indivisible(node, "selects samples of the batch by an index")
                own.append(index)
        return own

    def _integer(self, argument: Argument) -> int | None:
        """Returns the value of a non-negative number or size that is the same in all parts."""
        if isinstance(argument, Size) and not sizes.has_batch([argument.expr]):
            argument = self._order.number(argument.expr)
        return argument if isinstance(argument, int) and argument >= 0 else None

    def _form(self, node: Node) -> _AffineIndex | None:
        result = node.results[0]
        if result.dtype.is_floating_point or result.dtype.itemsize < 4:
            return None
        if node.name == "arange":
            start, step = self._integer(node.named.get("start", 0)), self._integer(node.named.get("step", 1))
            count = self._order.number(per_sample(result))
            return (
                _AffineIndex(count * step, start + (count - 1) * step) if step and start is not None else None
            )
        derived = [value for value in node.inputs if value in self._order.positions]
        form = self._indices.get(derived[0])
        if form is None or any(self._indices.get(value) != form for value in derived):
            return None
        if traits.has(node.op, Trait.MOVE):
            return form if derived == list(leaves(node.args[0])) else None
        if len(derived) > 1 or len(node.args) < 2:
            return None
        other = node.args[int(node.args[0] is derived[0])]
        number, (step, largest) = self._integer(other), form
        if node.name == "mul" and number:
            return _AffineIndex(step * number, largest and largest * number)
        if node.name == "add" and node.named["alpha"] == 1:
            if number is not None:
                return _AffineIndex(step, None if largest is None else largest + number)
            return _AffineIndex(step, None) if isinstance(other, Value) and step > 1 else None
        divides = node.name in ("div", "floor_divide") and node.args[0] is derived[0]
        if divides and number and step % number == 0 and largest is not None:
            return _AffineIndex(step // number, largest // number)
        return None
