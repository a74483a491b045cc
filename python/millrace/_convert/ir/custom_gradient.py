"""The marker node that gives values a backward pass of their own.

It passes its results on, and holds the operators of that pass. Differentiating a layer expands it, so no
manifest contains one.
"""

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..rejection import unsupported
from . import traits
from .graph import Node, Value, dependents, leaves, replay, to_json
from .sizes import Expr
from .traits import Trait

_SUMMANDS = ("self", "other", "value", "values", "src", "source", "tensors")  # of additive operators


class CustomGradient:
    """The marker's operator. It returns its first argument, with the gradient of the recorded nodes."""

    _opname = "custom_gradient"
    _schema = _torch.parse_schema(
        "millrace::custom_gradient(Tensor[] results, Tensor[] inputs, Tensor[] saved, SymInt[] sizes) "
        "-> Tensor[]"
    )
    namespace = "millrace"
    is_view = False

    def __init__(self, function: str) -> None:
        self.function = function
        self.nodes: list[Node] = []
        self.reads: list[Value] = []  # what the nodes call the results, the inputs and the saved tensors
        self.sizes: list[Expr] = []
        self.seeds: list[Value | None] = []  # per result; None where it is not differentiable
        self.gradients: list[Value | None] = []  # per input
        self.final_names: Mapping[str, Expr] = {}  # what the trace calls the symbols of the nodes
        self._scales = False

    def __str__(self) -> str:
        return self.function

    def name(self) -> str:
        names = {value: str(index) for index, value in enumerate([*self.reads, *self.seeds]) if value}
        form = [to_json(self.nodes, self.gradients, names), [seed is None for seed in self.seeds]]
        return f"millrace::custom_gradient.{hashlib.sha256(json.dumps(form).encode()).hexdigest()}"

    def __call__(self, results: list[Tensor], inputs: list[Tensor], saved: list[Tensor], sizes: Any) -> Any:
        results, saved = ([tensor.detach() for tensor in tensors] for tensors in (results, saved))
        if not any(self.seeds):
            return results
        return _Replayed.apply(self, results, saved, sizes, *inputs)

    def check_scaling(self, values: dict[Value, Tensor], size: Callable[[Expr], object]) -> None:
        """Tests once that a backward pass through an extension is linear, which a trace cannot show."""
        node = next((node for node in self.nodes if node.is_extension), None)
        seeds = {seed: values[seed] for seed in self.seeds if seed}
        if self._scales or node is None or any(isinstance(s, _torch.FakeTensor) for s in seeds.values()):
            return
        for factor in (-(2.0**12), 2.0**-8):
            scaled = values | {seed: factor * tensor for seed, tensor in seeds.items()}
            replay(self.nodes, scaled, size)
            for gradient in filter(None, self.gradients):
                if (scaled[gradient] / factor - values[gradient]).norm() > 1e-3 * values[gradient].norm():
                    reason = f"the backward pass through {node.name} is not linear in the gradient"
                    raise unsupported(node.path, reason, "write it with PyTorch's tensor operators")
        self._scales = True

    @property
    def is_linear(self) -> bool:
        """Whether the gradients of a scaled loss, or of a batch's parts, can be scaled and added."""
        linear = {seed for seed in self.seeds if seed}
        varying, zeros = dependents(self.nodes, linear), set[Value]()
        for node in self.nodes:
            if (
                node.name == "zeros"
                or (node.name == "full" and node.args[1] == 0)
                or (node.name == "scalar_tensor" and node.args[0] == 0)
            ):
                zeros.update(node.results)
            elif _is_linear(node, linear | zeros, varying):
                (zeros if varying.isdisjoint(node.inputs) else linear).update(node.results)
        return all(gradient in linear | zeros for gradient in self.gradients if gradient)


def _is_linear(node: Node, linear: set[Value], varying: set[Value]) -> bool:
    terms = [value for value in node.inputs if value in linear]
    if not terms or any(value in varying and value not in linear for value in node.inputs):
        return False
    if node.is_extension:
        return True  # CustomGradient.check_scaling tests it
    if node.name == "row_kernel":
        return set(terms) == set(node.named["gradients"])
    if node.name == "addmm":
        return len(terms) == 2 and terms[0] is node.args[0]
    if traits.has(node.op, Trait.ADDITIVE):
        summands = leaves([arg for name, arg in node.named.items() if name in _SUMMANDS])
        tensors = [value for value in node.inputs if value.dtype.is_floating_point]
        are_linear = (arg in linear if isinstance(arg, Value) else arg == 0 for arg in summands)
        return len(terms) == len(tensors) and all(are_linear)
    if node.named.get("rounding_mode"):
        return False
    if node.op.is_view or traits.has(node.op, Trait.LINEAR) or node.name.endswith(("div", "_backward")):
        return terms == node.args[:1] and node.results[0].dtype.is_floating_point
    return traits.has(node.op, Trait.PRODUCT) and len(terms) == 1


def nonlinear_gradient(nodes: Sequence[Node]) -> Node | None:
    return next(
        (node for node in nodes if isinstance(node.op, CustomGradient) and not node.op.is_linear), None
    )


class _Replayed(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, op: CustomGradient, results: Any, saved: Any, sizes: Any, *inputs: Tensor) -> Any:
        ctx.op, ctx.sizes = op, dict(zip(op.sizes, sizes, strict=True))
        ctx.save_for_backward(*results, *inputs, *saved)
        ctx.mark_non_differentiable(*(each for each, seed in zip(results, op.seeds, strict=True) if not seed))
        return tuple(results)

    @staticmethod
    def backward(ctx: Any, *seeds: Tensor) -> Any:
        op = ctx.op
        values = dict(zip([*op.reads, *op.seeds], [*ctx.saved_tensors, *seeds], strict=True))
        replay(op.nodes, values, ctx.sizes.__getitem__)
        op.check_scaling(values, ctx.sizes.__getitem__)
        return None, None, None, None, *(gradient and values[gradient] for gradient in op.gradients)


def straight_through(value: Value, source: Value) -> Node:
    """Makes a marker whose result has the elements of ``value``, and whose gradient goes to ``source``."""
    op = CustomGradient("a hidden write")
    result, seed = (Value(source.dtype, source.shape) for _ in range(2))
    op.reads, op.seeds, op.gradients = [result, source], [seed], [seed]
    return Node(op, [[value], [source], [], []], [result])
