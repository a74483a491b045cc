"""Traces subclasses of ``torch.autograd.Function``.

The operators of ``forward`` are recorded like any others. A marker node after them holds those of
``backward``.
"""

import builtins
import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeGuard

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

from ... import _torch
from ..ir.custom_gradient import CustomGradient
from ..ir.graph import Node, Size, Value, aten, leaves, needed
from ..ir.operators import is_traced_whole
from ..module import state
from .recorder import Recorder


@dataclass
class _Application:
    marker: Node
    op: CustomGradient
    arguments: Sequence[object]
    results: Sequence[object]
    context: Any


def _is_float(part: object) -> TypeGuard[Tensor]:
    return isinstance(part, Tensor) and (part.dtype.is_floating_point or part.dtype.is_complex)


class CustomFunctions:
    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._applications: list[_Application] = []

    def has_traced(self, context: object) -> bool:
        return any(application.context is context for application in self._applications)

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Records custom functions. Patches each class, as a script may have taken its ``apply`` long ago."""
        with contextlib.ExitStack() as stack:
            for kind in dict.fromkeys(_subclasses(torch.autograd.Function)):
                for name, wrap in (("forward", self._forward), ("setup_context", self._setup_context)):
                    if name in vars(kind) and _is_traced(kind):
                        stack.callback(setattr, kind, name, vars(kind)[name])
                        label = kind.__name__.removeprefix("GeneratedBackwardFor_")
                        setattr(kind, name, staticmethod(wrap(label, getattr(kind, name))))
            yield
            for application in self._applications:
                self._trace_backward(application)

    @contextlib.contextmanager
    def _inside(self, method: Callable[..., object], keeps_detach: bool = False) -> Iterator[None]:
        scope = getattr(inspect.unwrap(method), "__globals__", {})
        with contextlib.ExitStack() as stack:
            stack.enter_context(state.patched(self._recorder, "keeps_detach", keeps_detach))
            stack.enter_context(state.patched(self._recorder, "in_custom_function", True))
            if "range" not in scope:
                scope["range"] = _chunk_starts
                stack.callback(scope.pop, "range")
            yield

    def _forward(self, name: str, original: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(original)
        def forward(*args: object, **kwargs: object) -> object:
            recorder = self._recorder
            if not recorder.keeps_detach or torch.is_grad_enabled():  # no gradient, or not through apply
                with self._inside(original, keeps_detach=recorder.keeps_detach):
                    return original(*args, **kwargs)
            context = args[0] if args and isinstance(args[0], FunctionCtx) else None
            arguments = args if context is None else args[1:]
            before = {id(part): recorder.value(part) for part in filter(_is_float, arguments)}
            with self._inside(original):
                returned = original(*args, **kwargs)
                results = [
                    aten.alias(part)
                    if _is_float(part) and id(part) in before and recorder.value(part) is before[id(part)]
                    else part
                    for part in (returned if isinstance(returned, tuple) else [returned])
                ]
            if tensors := list(filter(_is_float, results)):
                raw = [recorder.value(tensor) for tensor in tensors]
                inputs = [before[id(part)] for part in arguments if _is_float(part)]
                marked = [Value(value.dtype, value.shape) for value in raw]
                op = CustomGradient(name)
                marker = Node(op, [raw, inputs, [], []], [*marked], recorder.scope, recorder.function)
                recorder.nodes.append(marker)
                for tensor, value in zip(tensors, marked, strict=True):
                    recorder.assign(tensor, value, in_place=id(tensor) in before)
                self._applications.append(_Application(marker, op, arguments, results, context))
            return tuple(results) if isinstance(returned, tuple) else results[0]

        return forward

    def _setup_context(self, name: str, original: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(original)
        def setup_context(context: object, inputs: object, output: object) -> object:
            if self._applications and self._applications[-1].context is None:
                self._applications[-1].context = context
            return original(context, inputs, output)

        return setup_context

    def _trace_backward(self, application: _Application) -> None:
        recorder, marker, context = self._recorder, application.marker, application.context
        op = application.op
        pairs = list(zip(filter(_is_float, application.results), marker.results, strict=True))
        if not any(tensor.requires_grad for tensor, _ in pairs):
            return
        op.seeds = [
            Value(value.dtype, value.shape) if tensor.requires_grad else None for tensor, value in pairs
        ]
        recorder.scope = marker.scope
        first, draws, sources = len(recorder.nodes), len(recorder.draws), recorder.adopted_values()
        backward, checks = getattr(context, _torch.FUNCTION_CLASS).backward, len(recorder.checks.made)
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
        op.gradients = recorder.checks.attach(op.gradients, checks)
        now = recorder.adopted_values()
        writes = now[: len(sources)] != sources or any(value.node for value in now[len(sources) :])
        if writes or len(recorder.draws) > draws:
            reason = f"the backward pass of {op.function} draws random numbers or writes into a stored tensor"
            raise recorder.reject(reason, "do that in its forward pass")
        self._extract(marker, op, first)

    def _extract(self, marker: Node, op: CustomGradient, first: int) -> None:
        """Moves the nodes of the backward pass, which start at ``first``, into the marker."""
        nodes = self._recorder.nodes
        own, copies = set(nodes[first:]), dict[Value, Value]()
        for node in needed(nodes[nodes.index(marker) + 1 :], op.gradients):
            if node.name == "detach" and node not in own:  # how autograd saves a result
                copies[node.results[0]] = copies.get(node.args[0], node.args[0])
            else:
                op.nodes.append(node.copy(copies))
        op.gradients = [gradient and copies.get(gradient, gradient) for gradient in op.gradients]
        known = {*marker.results, *marker.args[1], *op.seeds, *(v for node in op.nodes for v in node.results)}
        arguments = list(leaves([[[node.args, node.inputs] for node in op.nodes], op.gradients]))
        saved = list(
            dict.fromkeys(leaf for leaf in arguments if isinstance(leaf, Value) and leaf not in known)
        )
        sizes = list(dict.fromkeys(leaf for leaf in arguments if isinstance(leaf, Size)))
        marker.args[2:] = saved, sizes
        op.reads, op.sizes = [*marker.results, *marker.args[1], *saved], [size.expr for size in sizes]


def _is_traced(kind: type) -> bool:
    """Returns whether to trace this function class. ``register_autograd`` generates one for each operator."""
    if kind.__name__.startswith("GeneratedBackwardFor_"):
        return not is_traced_whole(kind)
    return not kind.__module__.startswith(("torch.", "millrace."))


def _subclasses(kind: type[object]) -> Iterator[type]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


def _chunk_starts(*bounds: Any) -> Sequence[int]:
    """Replaces ``range``, so that a loop over chunks fixes only their number and not the total size."""
    if [type(bound) for bound in bounds] != [int, torch.SymInt, int] or bounds[2] <= 1:
        return builtins.range(*bounds)
    start, stop, step = bounds
    stop.node.shape_env.chunk_sizes.add(step)
    end = start
    while end < stop:
        end += step
    return builtins.range(start, end, step)
