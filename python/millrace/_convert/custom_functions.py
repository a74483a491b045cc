"""Traces subclasses of ``torch.autograd.Function``.

The operators of ``forward`` are recorded like any others. A marker node after them passes their results on,
and holds the operators of ``backward``. Differentiating a layer expands it, so no manifest contains one.
"""

import builtins
import contextlib
import functools
import hashlib
import inspect
import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor
from torch.autograd.function import FunctionCtx

from . import state
from .graph import Node, Size, Value, aten, dependents, leaves, needed, replay, to_json
from .recorder import Recorder
from .rejection import unsupported

# Operators that are linear in one argument, and in all their tensor arguments together.
_PRODUCTS = {"bmm", "convolution", "dot", "mm", "mul", "mv"}
_LINEAR_IN_FIRST = {"_to_copy", "clone", "cumsum", "div", "flip", "gather", "index", "index_select"}
_LINEAR_IN_FIRST |= {"mean", "neg", "repeat", "reshape", "roll", "sum", "tril", "triu"}
_SUMS = {"add", "cat", "index_add", "index_put", "masked_fill", "scatter", "scatter_add", "select_scatter"}
_SUMS |= {"slice_scatter", "stack", "sub", "where"}


class CustomGradient:
    """The marker's operator. It returns its first argument, with the gradient of the recorded nodes."""

    _opname = "custom_gradient"
    _schema = torch._C.parse_schema(
        "millrace::custom_gradient(Tensor[] results, Tensor[] inputs, Tensor[] saved, SymInt[] sizes) "
        "-> Tensor[]"
    )
    namespace = "millrace"
    is_view = False

    def __init__(self, function: str) -> None:
        self.function = function
        self.nodes: list[Node] = []
        self.reads: list[Value] = []  # what the nodes call the results, the inputs and the saved tensors
        self.sizes: list[Any] = []
        self.seeds: list[Value | None] = []  # per result; None where it is not differentiable
        self.gradients: list[Value | None] = []  # per input
        self._scales = False

    def name(self) -> str:
        names = {value: str(index) for index, value in enumerate([*self.reads, *self.seeds]) if value}
        form = [to_json(self.nodes, self.gradients, names), [seed is None for seed in self.seeds]]
        return f"millrace::custom_gradient.{hashlib.sha256(json.dumps(form).encode()).hexdigest()}"

    def __call__(self, results: list[Tensor], inputs: list[Tensor], saved: list[Tensor], sizes: Any) -> Any:
        results, saved = ([tensor.detach() for tensor in tensors] for tensors in (results, saved))
        if not any(self.seeds):
            return results
        return _Replayed.apply(self, results, saved, sizes, *inputs)

    def check_scaling(self, values: dict[Value, Any], size: Callable[[Any], Any]) -> None:
        """A trace cannot see into an extension's operator, so the first real backward pass is repeated."""
        node = next((node for node in self.nodes if node.is_extension), None)
        seeds = {seed: values[seed] for seed in self.seeds if seed}
        if self._scales or node is None or any(isinstance(seed, FakeTensor) for seed in seeds.values()):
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
    if node.name == "addmm":
        return len(terms) == 2 and terms[0] is node.args[0]
    if node.name in _SUMS:
        numbers = [arg for name, arg in node.named.items() if name in ("self", "other", "value")]
        tensors = [value for value in node.inputs if value.dtype.is_floating_point]
        return len(terms) == len(tensors) and all(isinstance(arg, Value) or arg == 0 for arg in numbers)
    if node.op.is_view or node.name in _LINEAR_IN_FIRST or node.name.endswith("_backward"):
        return terms == node.args[:1] and node.results[0].dtype.is_floating_point
    return node.name in _PRODUCTS and len(terms) == 1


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


@dataclass
class _Application:
    marker: Node
    arguments: Sequence[Any]
    results: Sequence[Any]
    context: Any


def _is_float(part: Any) -> bool:
    return isinstance(part, Tensor) and (part.dtype.is_floating_point or part.dtype.is_complex)


class CustomFunctions:
    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._applications: list[_Application] = []

    def has_traced(self, context: Any) -> bool:
        return any(application.context is context for application in self._applications)

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Patches each class, because a script may have taken its ``apply`` long ago."""
        with contextlib.ExitStack() as stack:
            for kind in dict.fromkeys(_subclasses(torch.autograd.Function)):
                for name, wrap in (("forward", self._forward), ("setup_context", self._setup_context)):
                    if name in vars(kind) and _is_traced(kind):
                        stack.callback(setattr, kind, name, vars(kind)[name])
                        setattr(
                            kind,
                            name,
                            staticmethod(
                                wrap(kind.__name__.removeprefix("GeneratedBackwardFor_"), getattr(kind, name))
                            ),
                        )
            yield
            for application in self._applications:
                self._trace_backward(application)

    @contextlib.contextmanager
    def _inside(self, method: Any, keeps_detach: bool = False) -> Iterator[None]:
        scope = getattr(inspect.unwrap(method), "__globals__", {})
        with contextlib.ExitStack() as stack:
            stack.enter_context(state.patched(self._recorder, "keeps_detach", keeps_detach))
            stack.enter_context(state.patched(self._recorder, "in_custom_function", True))
            if "range" not in scope:
                scope["range"] = _chunk_starts
                stack.callback(scope.pop, "range")
            yield

    def _forward(self, name: str, original: Any) -> Callable[..., Any]:
        @functools.wraps(original)
        def forward(*args: Any, **kwargs: Any) -> Any:
            recorder = self._recorder
            if not recorder.keeps_detach or torch.is_grad_enabled():  # no gradient, or not through apply
                with self._inside(original, keeps_detach=recorder.keeps_detach):
                    return original(*args, **kwargs)
            context = args[0] if args and isinstance(args[0], FunctionCtx) else None
            arguments = args if context is None else args[1:]
            before = {id(part): recorder.value(part) for part in arguments if _is_float(part)}
            with self._inside(original):
                returned = original(*args, **kwargs)
                results = [
                    aten.alias(part)
                    if id(part) in before and recorder.value(part) is before[id(part)]
                    else part
                    for part in (returned if isinstance(returned, tuple) else [returned])
                ]
            if tensors := list(filter(_is_float, results)):
                raw = [recorder.value(tensor) for tensor in tensors]
                inputs = [before[id(part)] for part in arguments if _is_float(part)]
                marked: list[Any] = [Value(value.dtype, value.shape) for value in raw]
                marker = Node(
                    CustomGradient(name), [raw, inputs, [], []], marked, recorder.scope, recorder.function
                )
                recorder.nodes.append(marker)
                for tensor, value in zip(tensors, marked, strict=True):
                    recorder.assign(tensor, value, in_place=id(tensor) in before)
                self._applications.append(_Application(marker, arguments, results, context))
            return tuple(results) if isinstance(returned, tuple) else results[0]

        return forward

    def _setup_context(self, name: str, original: Any) -> Callable[..., Any]:
        @functools.wraps(original)
        def setup_context(context: Any, inputs: Any, output: Any) -> Any:
            if self._applications and self._applications[-1].context is None:
                self._applications[-1].context = context
            return original(context, inputs, output)

        return setup_context

    def _trace_backward(self, application: _Application) -> None:
        recorder, marker, context = self._recorder, application.marker, application.context
        op = marker.op
        pairs = list(zip(filter(_is_float, application.results), marker.results, strict=True))
        if not any(tensor.requires_grad for tensor, _ in pairs):
            return
        op.seeds = [
            Value(value.dtype, value.shape) if tensor.requires_grad else None for tensor, value in pairs
        ]
        recorder.scope = marker.scope
        first, draws, sources = len(recorder.nodes), len(recorder.draws), recorder.adopted_values()
        backward = context._forward_cls.backward
        with self._inside(backward), torch.no_grad():
            seeds = iter(op.seeds)
            given = [
                recorder.given(seed)
                if _is_float(part) and (seed := next(seeds))
                else torch.zeros_like(part)
                if isinstance(part, Tensor)
                else None
                for part in application.results
            ]
            returned = backward(context, *given)
            gradients = zip(application.arguments, leaves(returned), strict=False)
            op.gradients = [
                None if gradient is None else recorder.value(gradient)
                for part, gradient in gradients
                if _is_float(part)
            ]
        now = recorder.adopted_values()
        writes = now[: len(sources)] != sources or any(value.node for value in now[len(sources) :])
        if writes or len(recorder.draws) > draws:
            reason = f"the backward pass of {op.function} draws random numbers or writes into a stored tensor"
            raise recorder.reject(reason, "do that in its forward pass")
        self._extract(marker, first)

    def _extract(self, marker: Node, first: int) -> None:
        """Moves the nodes of the backward pass, which start at ``first``, into the marker."""
        op, nodes = marker.op, self._recorder.nodes
        own, copies = set(nodes[first:]), dict[Value, Value]()
        for node in needed(nodes[nodes.index(marker) + 1 :], op.gradients):
            if node.name == "detach" and node not in own:  # how autograd saves a result
                copies[node.results[0]] = copies.get(node.args[0], node.args[0])
            else:
                op.nodes.append(node.copy(copies))
        op.gradients = [copies.get(gradient, gradient) for gradient in op.gradients]
        known = {*marker.results, *marker.args[1], *op.seeds, *(v for node in op.nodes for v in node.results)}
        arguments = list(leaves([[[node.args, node.inputs] for node in op.nodes], op.gradients]))
        saved = list(
            dict.fromkeys(leaf for leaf in arguments if isinstance(leaf, Value) and leaf not in known)
        )
        sizes = list(dict.fromkeys(leaf for leaf in arguments if isinstance(leaf, Size)))
        marker.args[2:] = saved, sizes
        op.reads, op.sizes = [*marker.results, *marker.args[1], *saved], [size.expr for size in sizes]


def _is_traced(kind: type) -> bool:
    """``torch.library.register_autograd`` makes a class for each operator."""
    if kind.__name__.startswith("GeneratedBackwardFor_"):
        return not kind.__name__.startswith("GeneratedBackwardFor_millrace_rnn")
    return not kind.__module__.startswith(("torch.", "millrace."))


def _subclasses(kind: Any) -> Iterator[type]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


def _chunk_starts(*bounds: Any) -> Sequence[int]:
    """``range``, which for a loop over chunks fixes only their number, and not the size that it covers."""
    if [type(bound) for bound in bounds] != [int, torch.SymInt, int] or bounds[2] <= 1:
        return builtins.range(*bounds)
    start, stop, step = bounds
    stop.node.shape_env.chunk_sizes.add(step)
    end = start
    while end < stop:
        end += step
    return builtins.range(start, end, step)
