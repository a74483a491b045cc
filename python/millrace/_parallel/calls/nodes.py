"""A call's place in autograd's graph.

One node leads from all outputs to the inputs and trained parameters. Several outputs also get a node each, so
that the script can ask for the gradient of one with respect to another, as of a loss to the logits.
"""

import contextlib
import functools
import itertools
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from ... import _torch
from ..._convert.ir.graph import Value
from .variant import Variant

_Values = dict[Value, Tensor]


class Differentiable(Protocol):
    """What the nodes need of a call."""

    variant: Variant
    leaves: _Values

    def add_to_pending(self, seeds: _Values, keeps_graph: bool, accumulates: Callable[[], bool]) -> bool: ...
    def backward(self, seeds: _Values, keeps_graph: bool) -> _Values: ...
    def repeat_in_python(self, seeds: _Values, stops: Sequence[Value], reason: str) -> _Values: ...
    def views_of(self, value: Value, output: Tensor) -> _Values: ...
    def free(self, *unreachable: Value) -> None: ...


# Each precedes its call's backward passes. It gets the outputs with a gradient, and the leaves that need one.
before_backward = weakref.WeakKeyDictionary[
    Differentiable, Callable[[Collection[Value], list[Value]], None]
]()


def connect(call: Differentiable, values: _Values) -> _Values:
    """Returns the differentiable outputs, connected to autograd's graph, and any views that it has taken."""
    variant, leaves = call.variant, list(call.leaves.values())
    outputs = [values[value] for value in variant.differentiable]
    if len(outputs) == 1:
        return dict(zip(variant.differentiable, _CallNode.apply(call, outputs, *leaves), strict=True))
    blanks = [torch.empty((), dtype=t.dtype, device=t.device).expand(t.shape) for t in outputs]
    ports = dict(zip(variant.differentiable, _CallNode.apply(call, blanks, *leaves), strict=True))
    connected: dict[Value, Tensor] = {}
    observers: dict[Value, Callable[[list[object]], bool]] = {}
    for value in sorted(ports, key=lambda value: len(variant.upstream[value])):
        earlier = [connected[other] for other in variant.upstream[value]]
        arguments = (call, value, values[value], observers)
        connected[value] = _OutputNode.apply(arguments, ports[value], *earlier, *(leaves if earlier else ()))
        observers[value] = _observer(connected[value])
        connected |= (views := call.views_of(value, connected[value]))
        observers |= {each: _observer(view) for each, view in views.items() if view.requires_grad}
    return connected


def _observer(tensor: Tensor) -> Callable[[list[object]], bool]:
    """Returns a test of whether the script wants the tensor's gradient. Hooks outlive their tensor."""
    tensor.register_hook(id).remove()  # type: ignore[no-untyped-call]
    hooks, reference, node = [_torch.tensor_hooks(tensor)], weakref.ref(tensor), tensor.grad_fn
    for register in (node.register_prehook, node.register_hook) if node else ():
        with register(id) as handle:
            hooks.append(handle.hooks_dict_ref())
    return lambda requested: (
        any(hooks) or getattr(reference(), "retains_grad", False) or id(reference()) in map(id, requested)
    )


class _CallNode(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, call: Differentiable, outputs: list[Tensor], *leaves: Tensor) -> tuple[Tensor, ...]:
        ctx.call = call
        ctx.set_materialize_grads(False)
        return tuple(outputs)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> Any:
        call, leaves = ctx.call, ctx.call.leaves
        pairs = zip(call.variant.differentiable, gradients, strict=True)
        seeds = {value: gradient for value, gradient in pairs if gradient is not None}
        _announce(ctx, seeds, 0)
        if seeds and call.add_to_pending(seeds, _torch.keeps_graph(), lambda: _reaches_all_inputs(ctx)):
            return None, None, *[None] * len(call.variant.leaves)
        with _as_when_called(leaves):
            found = call.backward(seeds, _torch.keeps_graph()) if seeds else {}
        for value, leaf in leaves.items():
            if value not in found:
                _skip_when_unreached(_torch.tensor_hooks(leaf))
                _skip_when_unreached(_torch.post_accumulate_hooks(leaf), leaf)
            elif leaf.is_leaf and not leaf.is_contiguous():  # fused optimizers expect equal strides
                found[value] = torch.empty_like(leaf).copy_(found[value])
        return None, None, *map(found.get, call.variant.leaves)


def _announce(ctx: Any, seeds: Collection[Value], first_leaf: int) -> None:
    """Calls ``before_backward`` for a node whose inputs end with the call's leaves."""
    if seeds and (listener := before_backward.get(ctx.call)):
        pairs = zip(ctx.call.variant.leaves, ctx.next_functions[first_leaf:], strict=True)
        listener(seeds, [leaf for leaf, (node, _) in pairs if node is not None and _is_wanted(node)])


def _is_wanted(node: Any) -> bool:
    try:
        return bool(_torch.will_execute_node(node))
    except RuntimeError:  # autograd.grad returns this leaf's gradient
        return True


@contextlib.contextmanager
def _as_when_called(leaves: _Values) -> Iterator[None]:
    """Lets a repetition differentiate the leaves that are frozen by now. Autograd drops their gradients."""
    with contextlib.ExitStack() as stack:
        for leaf in leaves.values():
            if not leaf.requires_grad:
                stack.callback(leaf.requires_grad_().requires_grad_, False)
        yield


def _reaches_all_inputs(node: Any) -> bool:
    """Whether the running backward pass goes on to all inputs of the node, unlike one with ``inputs``."""
    try:
        return all(_torch.will_execute_node(each) for each, _ in node.next_functions if each is not None)
    except RuntimeError:  # autograd.grad returns a leaf's gradient, and accumulates nothing
        return False


def is_unobserved(tensor: Tensor) -> bool:
    """Whether autograd would now add its gradient to ``grad``, and do nothing else."""
    return tensor.is_leaf and tensor.requires_grad and not _torch.gradient_hooks(tensor)


def _skip_when_unreached(hooks: _torch.Hooks | None, accumulated: Tensor | None = None) -> None:
    """Wraps the hooks of an unused input of a node, which autograd calls too, so that they do nothing then.

    Hooks on a gradient would get None, and those that follow accumulation would find the gradient unchanged.
    """
    hooks = hooks or {}
    for key, hook in list(hooks.items()):
        if not isinstance(hook, _IfReached):
            hook = hooks[key] = _IfReached(hook, takes_gradient=accumulated is None)
        if accumulated is not None and accumulated.grad is not None:
            hook.earlier = (weakref.ref(accumulated.grad), _torch.version(accumulated.grad))


class _IfReached:
    def __init__(self, hook: Callable[[Tensor], object], takes_gradient: bool) -> None:
        self._hook, self._takes_gradient = hook, takes_gradient
        self.earlier: tuple[Callable[[], Tensor | None], int] | None = None  # a gradient and its version

    def __call__(self, tensor: Tensor) -> object:
        gradient: Tensor | None = tensor if self._takes_gradient else tensor.grad
        earlier, self.earlier = self.earlier, None
        if gradient is None or (
            earlier and earlier[1] == _torch.version(gradient) and earlier[0]() is gradient
        ):
            return None
        return self._hook(tensor)


def requested_inputs(on_cpu: bool = True) -> list[object]:
    """Finds the ``inputs`` of the running ``autograd.grad`` on the stack, as the engine tells no node."""
    # A GPU's backward pass does not run on the thread that started it.
    # No variable here may hold this frame: the cycle would keep the script's frames and their tensors alive.
    own = threading.get_ident()
    stacks = [sys._getframe(1)]
    stacks += [] if on_cpu else [top for thread, top in sys._current_frames().items() if thread != own]
    for frame, _ in itertools.chain.from_iterable(map(traceback.walk_stack, stacks)):
        if frame.f_code is torch.autograd.grad.__code__:
            return _torch.tree_leaves(frame.f_locals["inputs"])
    return []


class _OnRelease:
    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback

    def __del__(self) -> None:
        self._callback()


class _OutputNode(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, arguments: Any, port: Tensor, *others: Tensor) -> Any:
        ctx.call, ctx.value, output, ctx.observers = arguments
        ctx.release = _OnRelease(functools.partial(ctx.call.free, ctx.value))
        ctx.count = len(others)
        ctx.set_materialize_grads(False)
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> Any:
        variant = ctx.call.variant
        earlier = variant.upstream[ctx.value]
        requested = [] if gradient is None or not earlier else requested_inputs(gradient.is_cpu)
        if gradient is None or not any(ctx.observers[value](requested) for value in earlier):
            return None, gradient, *[None] * ctx.count
        reason = "the script asks for the gradient of one of its outputs with respect to another"
        _announce(ctx, [ctx.value], 1 + len(earlier))
        with _as_when_called(ctx.call.leaves):
            found = ctx.call.repeat_in_python({ctx.value: gradient}, earlier, reason)
        return None, None, *map(found.get, [*earlier, *variant.leaves])


class Substitute(torch.autograd.Function):
    """Gives the values that a call saw the history of the tensor that held them."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, values: Tensor) -> Tensor:
        ctx.set_materialize_grads(False)
        ctx.hooks = _torch.tensor_hooks(tensor)
        return values.detach()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> Any:
        if gradient is None:
            _skip_when_unreached(ctx.hooks)
        return gradient, None
