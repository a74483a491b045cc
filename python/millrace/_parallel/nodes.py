"""A call's place in autograd's graph.

One node leads from all outputs to the inputs and trained parameters. Where an output depends on another, as
a loss does on the logits, each also gets a node of its own, so that the script can ask for that gradient.
"""

import functools
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from .._convert.graph import Value

if TYPE_CHECKING:
    from .call import Call

_internal: Any = torch._C


def connect(call: "Call", values: dict[Value, Tensor]) -> dict[Value, Tensor]:
    """The differentiable outputs, with their history."""
    variant, leaves = call.variant, list(call.leaves.values())
    outputs = [values[value] for value in variant.differentiable]
    if not any(variant.upstream.values()):
        return dict(zip(variant.differentiable, _CallNode.apply(call, outputs, *leaves), strict=True))
    blanks = [torch.empty((), dtype=t.dtype, device="cpu").expand(t.shape) for t in outputs]
    ports = dict(zip(variant.differentiable, _CallNode.apply(call, blanks, *leaves), strict=True))
    connected: dict[Value, Tensor] = {}
    observers: dict[Value, Callable[[], bool]] = {}
    for value in sorted(ports, key=lambda value: len(variant.upstream[value])):
        earlier = [connected[other] for other in variant.upstream[value]]
        arguments = (call, value, values[value], observers)
        connected[value] = _OutputNode.apply(arguments, ports[value], *earlier, *(leaves if earlier else ()))
        observers[value] = _observer(connected[value])
    return connected


def _observer(tensor: Tensor) -> Callable[[], bool]:
    """Tells whether the script has asked for the tensor's gradient. Its hooks outlive the tensor."""
    tensor.register_hook(id).remove()  # type: ignore[no-untyped-call]
    hooks, reference = tensor._backward_hooks, weakref.ref(tensor)
    return lambda: bool(hooks) or getattr(reference(), "retains_grad", False)


class _CallNode(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, call: "Call", outputs: list[Tensor], *leaves: Tensor) -> tuple[Tensor, ...]:
        ctx.call = call
        ctx.set_materialize_grads(False)
        return tuple(outputs)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> Any:
        call, leaves = ctx.call, ctx.call.leaves
        pairs = zip(call.variant.differentiable, gradients, strict=True)
        seeds = {value: gradient for value, gradient in pairs if gradient is not None}
        found = (
            call.backward(seeds, _internal._autograd._get_current_graph_task_keep_graph()) if seeds else {}
        )
        for value in leaves.keys() - found.keys():
            hooks = leaves[value]._backward_hooks or {}
            hooks.update(
                {key: _IfReached(hook) for key, hook in hooks.items() if not isinstance(hook, _IfReached)}
            )
        return None, None, *map(found.get, call.variant.leaves)


class _IfReached(functools.partial[Any]):
    """Autograd passes None to the hooks of a node's unused inputs, which it would not reach otherwise."""

    def __call__(self, gradient: Tensor | None) -> Any:
        return None if gradient is None else self.func(*self.args, gradient, **self.keywords)


class _OutputNode(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, arguments: Any, port: Tensor, *others: Tensor) -> Any:
        ctx.call, ctx.value, output, ctx.observers = arguments
        ctx.call_node, ctx.count = port.grad_fn, len(others)
        ctx.set_materialize_grads(False)
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> Any:
        variant = ctx.call.variant
        earlier = variant.upstream[ctx.value]
        is_observed = any(ctx.observers[value]() for value in earlier)
        if (
            gradient is None
            or not earlier
            or (not is_observed and _internal._will_engine_execute_node(ctx.call_node))
        ):
            return None, gradient, *[None] * ctx.count
        reason = "the script asks for the gradient of one of its outputs with respect to another"
        found = ctx.call.repeat_in_python({ctx.value: gradient}, earlier, reason)
        return None, None, *map(found.get, [*earlier, *variant.leaves])


class Substitute(torch.autograd.Function):
    """The values that a call saw, with the history of the tensor that held them."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, values: Tensor) -> Tensor:
        return values.detach()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        return gradient, None
