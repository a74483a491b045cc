"""Rewrites the loss so that the shares of a batch's parts add up to the loss of the whole.

Every value is of one of three kinds. One with ``B`` in its shape belongs to the part's samples. A
*partial* value is the part's term of a sum over the batch. Any other value is the same in all parts;
among those, a *statistic* reduces the whole batch, and so must not depend on a weight.
"""

import functools
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import torch

from ... import _torch
from ..analysis.order import Indivisible, SampleOrder
from ..analysis.positions import Positions
from ..analysis.routing import Routing
from ..capture import value_checks
from ..ir import sizes, traits
from ..ir.custom_gradient import CustomGradient, nonlinear_gradient
from ..ir.graph import (
    Argument,
    Node,
    Operator,
    Size,
    SizeOf,
    Value,
    aten,
    bind,
    leaves,
    needed,
    size_argument,
)
from ..ir.sizes import Expr, Shape
from ..ir.trace import Trace
from ..ir.traits import Trait

_MEAN, _SUM = 1, 2
_NLL = {"nll_loss_forward", "nll_loss2d_forward"}
# Integer arguments in which the number of samples may occur.
_SHAPE_ARGUMENTS = {"N", "groups", "input_sizes", "repeats", "shape", "size", "split_size", "split_sizes"}


@dataclass
class MicrobatchProgram:
    """The graph that one microbatch runs. It reads ``statistics`` instead of computing them."""

    nodes: list[Node]
    outputs: list[Value]
    updates: dict[str, Value] = field(default_factory=dict)
    statistics: list[Value] = field(default_factory=list)
    why_undivided: str = ""  # empty if the batch can be divided
    repeats: dict[Value, Expr] = field(default_factory=dict)  # see SampleOrder.repeats; by traced output
    partial: list[bool] = field(default_factory=list)  # per output of a call


def mixes_samples(node: Node) -> bool:
    """Whether it is batch norm in training mode. Instance norm has the batch in its channels instead."""
    is_norm = node.name.startswith("_native_batch_norm_legit") and node.named.get("training", False)
    return bool(is_norm) and not sizes.has_batch(node.args[0].shape[1:2])


def _whole(expr: Expr) -> Argument:
    return size_argument(sizes.substitute(expr, {"B": "N"}))


class _Divider:
    def __init__(self, trace: Trace) -> None:
        self.nodes: list[Node] = []
        self.values: dict[Value, Value] = {}
        self.partial: set[Value] = set()
        self.statistics: list[Value] = []
        self.denominators: dict[int, Argument] = {}  # by function call: label smoothing divides twice
        changing = [
            value for name, value in trace.sources.items() if name in {*trace.weights, *trace.updates}
        ]
        self._weighted = {trace.key, *changing, *trace.differentiated}
        self._derived: set[Value] = set()  # computed from statistics
        self._reductions: dict[Node, Node] = {}  # as the model wrote them
        self.order = SampleOrder(trace)
        self._assertions = value_checks.assertions(trace.nodes)
        self._positions = Positions(self.order)
        self.routing = Routing(trace.nodes, self.order)
        self._masks: dict[Expr, Value] = {}  # by the number of elements that they select
        self._origin = Node(aten.alias.default, [None], [])

    def emit(
        self, op: Operator, dtype: torch.dtype, shape: Shape, /, *args: Argument, **kwargs: Argument
    ) -> Value:
        result = Value(dtype, shape)
        self._append(Node(op, bind(op, args, kwargs), [result], self._origin.scope, self._origin.function))
        return result

    def share(self, value: Any) -> Any:
        """Scales a term that is the same in all parts by this part's fraction of the samples."""
        fraction = ("truediv", "B", "N")
        if isinstance(value, Value):
            if value in self.partial:
                return value
            return self.emit(aten.mul.Tensor, value.dtype, value.shape, value, Size(fraction))
        return value and Size(("mul", value.expr if isinstance(value, Size) else value, fraction))

    def add(self, original: Node) -> None:
        node = self._origin = original.copy(self.values)
        if node.name == "div" and isinstance(node.args[1], SizeOf) and node.args[0] in self.partial:
            node.set_op(aten.div.Tensor if node.op is aten.div.Scalar else node.op)
            node.args[1] = self._whole_count(node.args[1].shape, node.results[0].dtype)
            self._combine(node)
            return
        if node.name == "nonzero":
            self._masks[node.results[0].shape[0]] = node.args[0]
        per_sample = [value for value in node.inputs if sizes.has_batch(value.shape)]
        for value in node.results:
            if sizes.has_batch(value.shape) and sizes.batch_dim(map(sizes.estimate, value.shape)) is None:
                raise Indivisible(node, "pairs or selects samples of the batch")
        if node.name != "arange" and any(isinstance(arg, Size) for arg in node.args):
            for index, formal in enumerate(_torch.schema(node.op).arguments):
                if isinstance(node.args[index], Size) and "int" not in str(formal.type).lower():
                    node.args[index] = _whole(node.args[index].expr)
        if node.name.startswith("_native_batch_norm_legit") and node.named.get("training"):
            # Replicas share their statistics exactly if dimension 0 is larger than 1.
            rows, _, *plane = node.args[0].shape
            if sizes.has_batch(plane) or not (rows == 1 or sizes.batch_dim([rows]) == 0):
                raise Indivisible(node, "normalizes over rows that are not the samples of the batch")
        is_routed = self.routing.add(original)
        keeps_samples = any(sizes.has_batch(value.shape) for value in node.results)
        own_indices: list[Value] = []
        if not is_routed and (keeps_samples or not self._weighted.isdisjoint(node.inputs)):
            own_indices = self._positions.add(original)  # any other node is a statistic of the whole batch
            self._check_indices(node, own_indices)
        indexes_by_batch_size = _indexes_by_batch_size(node)  # before a constant term becomes a share
        if original in self._assertions:  # each part checks its own samples
            self._append(node)
        elif not self.partial.isdisjoint(node.inputs):
            self._combine(node)
        elif self.routing.is_histogram(original):
            self._append(node)
        elif per_sample and not keeps_samples:
            self._reduce(node, original)
        elif keeps_samples and not (is_routed or own_indices) and (reason := _why_mixed(node)):
            raise Indivisible(node, reason)
        else:
            self._append(node)
        if isinstance(node.op, CustomGradient):
            self._check_backward(original, node.op)
        elif indexes_by_batch_size:
            raise Indivisible(node, "computes an index from the size of the batch")
        if not is_routed:
            self.order.add(original)

    def _whole_count(self, shape: Iterable[Expr], dtype: torch.dtype) -> Argument:
        """Returns the number of elements of that shape in the whole batch."""
        size = sizes.product(shape)
        if not sizes.depends_on_data([size]):
            return _whole(size)
        factors = list(sizes.factors_of(size))
        counts = [factor for factor in factors if sizes.depends_on_data([factor])]
        mask = self._masks.get(counts[0])
        if len(counts) > 1 or mask is None or mask in self._weighted:
            raise Indivisible(self._origin, "takes a mean over elements that the model selects")
        factors.remove(counts[0])
        selected = self.emit(aten.ne.Scalar, torch.bool, mask.shape, mask, 0)
        dtype = torch.promote_types(dtype, torch.float32)
        count = self.emit(aten.sum.default, dtype, (), selected, dtype=dtype)
        count = self.emit(aten.mul.Tensor, dtype, (), count, _whole(sizes.product(factors)))
        self._statistic([count])
        return count

    def _check_indices(self, node: Node, own_indices: list[Value]) -> None:
        """Asserts that no offset from the data leads before a part's first row, where an index wraps."""

        def emit(op: Operator, like: Value, *args: Argument) -> Value:
            return self.emit(op, like.dtype, like.shape, *args)

        message = "an index leads from one sample to an earlier one, so the batch cannot be divided"
        wraps = node.name in ("index", "index_put", "put", "take")
        for original in filter(self._positions.may_be_negative, own_indices if wraps else ()):
            index = self.values[original]
            negative = self.emit(aten.lt.Scalar, torch.bool, index.shape, index, 0)
            count = self.emit(aten.sum.default, torch.int64, (), negative)
            node.args = node.arguments({index: value_checks.asserted(emit, [index], count, message)[0]})

    def _check_backward(self, marker: Node, op: CustomGradient) -> None:
        """Raises if a custom backward pass sums over the batch for the samples' gradients."""
        originals = [*marker.results, *marker.args[1], *marker.args[2]]
        for value, original in zip(op.reads, originals, strict=False):
            self._positions.alias(value, original)
        reduced: set[Value] = set()
        for node in op.nodes:
            reads_samples = any(sizes.has_batch(value.shape) for value in node.inputs)
            reads_reduced = not reduced.isdisjoint(node.inputs)
            if any(sizes.has_batch(value.shape) for value in node.results):
                mixes = reads_reduced or (not self._positions.add(node) and _why_mixed(node))
            else:
                mixes = reads_samples and not traits.is_known(node.op)
            if mixes:
                raise Indivisible(node, "has a backward pass that may combine different samples")
            if reads_samples or reads_reduced:
                reduced.update(value for value in node.results if not sizes.has_batch(value.shape))

    def _append(self, node: Node) -> None:
        self.nodes.append(node)
        if not self._weighted.isdisjoint(node.inputs):
            self._weighted.update(node.results)
        if not self._derived.isdisjoint(node.inputs):
            self._derived.update(node.results)

    def _statistic(self, values: Iterable[Value]) -> None:
        for value in values:
            self.statistics.append(value)
            self._derived.add(value)

    def _reduce(self, node: Node, original: Node) -> None:
        if self._weighted.isdisjoint(node.inputs):
            self._append(node)
            self._statistic(node.results)
            return
        self.order.require_same_order(original)
        result = node.results[0]
        count: Argument = None
        reduction = node.named.get("reduction")
        if node.name == "mean":
            shape = node.args[0].shape
            dims = node.named.get("dim") or range(len(shape))
            count = self._whole_count((shape[dim] for dim in dims), result.dtype)
            node.set_op(aten.sum.dim_IntList if "dim" in node.named else aten.sum.default)
        elif traits.has(node.op, Trait.LOSS) and not traits.works_along_batch(node):
            node.set("reduction", _SUM)
            if reduction == _MEAN and node.name in _NLL:
                count = self._valid_targets(node)
            elif reduction == _MEAN:
                shape = node.args[0].shape
                terms = shape if traits.has(node.op, Trait.ELEMENTWISE) else shape[:1]
                count = self._whole_count(terms, result.dtype)
        elif node.name not in ("sum", "nansum", "dot") and not (node.name == "mv" and len(result.shape) == 1):
            raise Indivisible(node, "reduces over the batch, and not by a sum or a mean")
        self._append(node)
        self.partial.add(result)
        self._reductions[node] = original
        if count is not None:
            mean = self.emit(aten.div.Tensor, result.dtype, result.shape, result, count)
            self.values[original.results[0]] = mean
            self.partial.add(mean)
            self.denominators.setdefault(node.function, count)

    def _valid_targets(self, node: Node) -> Value:
        target, weight, dtype = node.args[1], node.args[2], node.results[0].dtype
        if target in self._weighted:
            raise Indivisible(node, "counts targets that the model computes")
        valid = self.emit(aten.ne.Scalar, torch.bool, target.shape, target, node.named["ignore_index"])
        if weight is not None:
            classes = self.emit(aten.mul.Tensor, target.dtype, target.shape, target, valid)
            weights = self.emit(aten.index.Tensor, dtype, target.shape, weight, [classes])
            valid = self.emit(aten.mul.Tensor, dtype, target.shape, weights, valid)
        count = self.emit(aten.sum.default, dtype, (), valid, dtype=dtype)
        if count in self._weighted:
            raise Indivisible(node, "uses class weights that the model computes")
        self._statistic([count])
        return count

    def _combine(self, node: Node) -> None:
        """Adds an operator on partial values, which must be linear in them."""
        if any(sizes.has_batch(value.shape) for value in (*node.inputs, *node.results)):
            source = next(value for value in node.inputs if value in self.partial)
            raise Indivisible(self._reduction(source), "applies a sum or mean over the batch to each sample")
        is_partial = [isinstance(arg, Value) and arg in self.partial for arg in node.args]
        divides = node.name == "div" and not is_partial[1] and node.named.get("rounding_mode") is None
        if node.name in ("add", "sub", "rsub"):
            node.args[:2] = map(self.share, node.args[:2])
        elif node.name in ("cat", "stack"):
            node.args[0] = [self.share(value) for value in node.args[0]]
        elif divides:
            divisor = node.args[1]
            counts = (
                "N" in sizes.symbols(divisor.expr) if isinstance(divisor, Size) else divisor in self._derived
            )
            if counts:
                self.denominators.setdefault(node.function, divisor)
        elif node.name == "where" and not is_partial[0]:
            node.args[1:] = map(self.share, node.args[1:])
        elif not _is_linear(node, is_partial):
            raise Indivisible(node, "applies a nonlinear function to a sum or mean over the batch")
        self._append(node)
        self.partial.update(node.results)

    def _reduction(self, value: Value) -> Node:
        assert value.node is not None
        earlier = [source for source in value.node.inputs if source in self.partial]
        return self._reduction(earlier[0]) if earlier else self._reductions[value.node]


def _is_linear(node: Node, varies: list[bool]) -> bool:
    """Returns whether the node is linear in the one argument that ``varies``."""
    if sum(varies) != 1:
        return False
    if traits.has(node.op, Trait.PRODUCT):
        return node.name != "convolution" or node.named["bias"] is None
    dtypes = node.args[0].dtype if varies[0] else None, node.results[0].dtype
    is_exact = dtypes[1].is_floating_point or dtypes[1].is_complex or dtypes[0] == dtypes[1]
    return varies[0] and is_exact and traits.has(node.op, Trait.LINEAR)


def _indexes_by_batch_size(node: Node) -> bool:
    """Returns whether ``B`` occurs in an integer argument that is no size of the result."""
    has_samples = any(sizes.has_batch(value.shape) for value in node.results)
    cuts_batch = traits.has(node.op, Trait.SPLICE) and traits.works_along_batch(node)
    if has_samples and (cuts_batch or node.name == "arange"):
        return False
    return any(
        isinstance(leaf, Size) and sizes.has_batch([leaf.expr])
        for name, argument in node.named.items()
        if not has_samples or name not in _SHAPE_ARGUMENTS
        for leaf in leaves(argument)
    )


def _why_mixed(node: Node) -> str:
    """Says why a sample's results may depend on other samples or on its position; "" if they do not."""
    if not traits.is_known(node.op):
        return "calls an operator that is not known to keep samples apart"
    if not any(sizes.has_batch(value.shape) for value in node.inputs):
        is_new = not node.inputs or traits.has(node.op, Trait.COPY) or node.name in ("repeat", "uniform")
        return "" if is_new else "depends on a sample's position in the batch"
    is_followed = traits.has(node.op, Trait.SPLICE) or mixes_samples(node)
    return "combines different samples" if traits.works_along_batch(node) and not is_followed else ""


def _batch_norm_state(trace: Trace) -> set[str]:
    """Returns the buffers that only batch normalization changes, which it may do once per microbatch."""
    names = set()
    for name, value in trace.updates.items():
        node = value.node
        if node and (mixes_samples(node) or (node.name == "add" and name.endswith("num_batches_tracked"))):
            names.add(name)
    return names


def _divide(trace: Trace) -> tuple[_Divider, Value]:
    divider = _Divider(trace)
    for name in sorted(trace.updates.keys() - _batch_norm_state(trace)):
        node = trace.updates[name].node or trace.nodes[-1]
        raise Indivisible(node, f"changes the buffer '{name}' in every forward pass")
    for node in trace.nodes:
        divider.add(node)
    return divider, divider.share(divider.values.get(trace.outputs[0], trace.outputs[0]))


def for_training(trace: Trace, why_undivided: str = "") -> MicrobatchProgram:
    """Returns the program that computes a microbatch's share of the loss, or else the whole loss."""
    if why_undivided:
        return MicrobatchProgram(trace.nodes, trace.outputs, trace.updates, why_undivided=why_undivided)
    try:
        divider, loss = _divide(trace)
    except Indivisible as reason:
        return for_training(trace, str(reason))
    updates = {name: divider.values[value] for name, value in trace.updates.items()}
    nodes = needed(divider.nodes, [loss, *updates.values()])
    return MicrobatchProgram(nodes, [loss], updates, divider.statistics)


def for_prediction(trace: Trace) -> MicrobatchProgram:
    return MicrobatchProgram(trace.nodes, trace.outputs, trace.updates)


class OutputShares:
    """Makes programs that compute a microbatch's part of some traced values. It follows the trace once."""

    def __init__(self, trace: Trace) -> None:
        self._trace = trace

    @functools.cached_property
    def _divider(self) -> _Divider:
        if node := nonlinear_gradient(self._trace.nodes):
            raise Indivisible(node, "has a backward pass that is not linear in the gradient")
        divider = _Divider(self._trace)
        for node in self._trace.nodes:
            divider.add(node)
        return divider

    def program(self, outputs: list[Value], why_undivided: str = "") -> MicrobatchProgram:
        """Returns the program for these values. It computes them whole if the batch cannot be divided."""
        try:
            if not why_undivided:
                return _divide_outputs(self._divider, outputs)
        except Indivisible as reason:
            why_undivided = str(reason)
        return MicrobatchProgram(self._trace.nodes, outputs, why_undivided=why_undivided)


def _divide_outputs(divider: _Divider, outputs: list[Value]) -> MicrobatchProgram:
    own = [divider.values[value] for value in outputs]
    for value in [*outputs, *divider.order.concatenated]:
        divider.order.require_order(value)
        if routed := divider.routing.values.get(value):
            raise Indivisible(routed.route, "combines different samples")
    program = MicrobatchProgram(
        needed(divider.nodes, [*own, *divider.statistics]), own, {}, divider.statistics
    )
    program.repeats = {v: divider.order.repeats(v) for v in outputs if sizes.has_batch(v.shape)}
    program.partial = [value in divider.partial for value in own]
    return program


def for_evaluation(trace: Trace) -> MicrobatchProgram:
    """Returns the program for the loss, its weight among batches and, for one classifier, the accuracy."""
    try:
        divider, loss = _divide(trace)
    except Indivisible:
        divider, loss = _Divider(trace), trace.outputs[0]
        divider.nodes = list(trace.nodes)
    terms = [node for node in divider.nodes if node.name in _NLL]
    emit = divider.emit
    counts = [count for count in divider.denominators.values() if not getattr(count, "shape", ())]
    weight = counts[0] if len(counts) == len(divider.denominators) == 1 else Size("B")
    op = aten._to_copy.default if isinstance(weight, Value) else aten.scalar_tensor.default
    outputs = [loss, emit(op, torch.float64, (), weight, dtype=torch.float64)]
    if len(terms) == 1:
        scores, target = terms[0].args[:2]
        valid = emit(aten.ne.Scalar, torch.bool, target.shape, target, terms[0].named["ignore_index"])
        chosen = emit(aten.argmax.default, torch.int64, target.shape, scores, min(1, len(scores.shape) - 1))
        equal = emit(aten.eq.Tensor, torch.bool, target.shape, chosen, target)
        correct = emit(aten.logical_and.default, torch.bool, target.shape, equal, valid)
        outputs += [emit(aten.sum.default, torch.int64, (), flags) for flags in (correct, valid)]
    return MicrobatchProgram(needed(divider.nodes, outputs), outputs)
