"""Shape and gradient rules of the scan operators, and their definitions in PyTorch's operators."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from .operators import AutogradContext, millrace, save_arguments


def linear_recurrence(
    query: Tensor, key: Tensor, value: Tensor, log_decay: Tensor, beta: Tensor | None, state: Tensor | None
) -> list[Tensor]:
    """Computes the output and the final state of ``millrace::linear_scan``, one token at a time."""
    query, key = (each.repeat_interleave(value.shape[2] // key.shape[2], 2) for each in (query, key))
    state = value.new_zeros(_state_shape(key, value)) if state is None else state
    outputs = []
    for token in range(value.shape[1]):
        state = state * log_decay[:, token, :, :, None].exp()
        own_key, written = key[:, token, :, :, None], value[:, token]
        if beta is not None:
            written = beta[:, token, :, None] * (written - (state * own_key).sum(2))
        state = state + own_key * written[:, :, None]
        outputs.append((state * query[:, token, :, :, None]).sum(2))
    return [torch.stack(outputs, 1), state]


def selective_recurrence(
    query: Tensor, key: Tensor, value: Tensor, step: Tensor, rate: Tensor
) -> list[Tensor]:
    """Computes the results of ``millrace::selective_scan``, one token at a time."""
    state, outputs = rate.new_zeros(len(value), *rate.shape), []
    for token in range(value.shape[1]):
        state = state * (step[:, token, None] * rate).exp() + key[:, token, :, None] * value[:, token, None]
        outputs.append((state * query[:, token, :, None]).sum(1))
    return [torch.stack(outputs, 1), state]


def _state_shape(key: Tensor, value: Tensor) -> tuple[int, ...]:
    return value.shape[0], value.shape[2], key.shape[3], value.shape[3]


def _linear_scan(
    query: Tensor, key: Tensor, value: Tensor, log_decay: Tensor, beta: Tensor | None, state: Tensor | None
) -> list[Tensor]:
    errors = (*value.shape[:3], 0) if beta is None else value.shape
    return [value.new_empty(shape) for shape in (value.shape, _state_shape(key, value), errors)]


def _linear_scan_backward(
    query: Tensor, key: Tensor, value: Tensor, log_decay: Tensor, *_: object
) -> list[Tensor]:
    shapes = query.shape, key.shape, value.shape, log_decay.shape, value.shape[:3], _state_shape(key, value)
    return [value.new_empty(shape) for shape in shapes]


def _selective_scan(query: Tensor, key: Tensor, value: Tensor, step: Tensor, rate: Tensor) -> list[Tensor]:
    return [value.new_empty(value.shape), value.new_empty((value.shape[0], *rate.shape))]


def _selective_scan_backward(*arguments: Tensor) -> list[Tensor]:
    return [each.new_empty(each.shape) for each in arguments[:5]]


def _save_errors(ctx: AutogradContext, inputs: tuple[object, ...], output: Sequence[Tensor]) -> None:
    save_arguments(ctx, inputs, output)
    ctx.save_for_backward(*output[2:])


def _gradient_rule(
    backward: Callable[..., list[Tensor]], recurrence: Callable[..., list[Tensor]]
) -> Callable[..., tuple[Tensor | None, ...]]:
    """Makes a scan's gradient formula. Only that of the ``recurrence`` can be differentiated again."""

    def differentiate(ctx: AutogradContext, gradients: list[Tensor]) -> tuple[Tensor | None, ...]:
        given, wanted = gradients[:2], ctx.needs_input_grad
        if not torch.is_grad_enabled():
            found = backward(*ctx.arguments, *ctx.saved_tensors, *given)
            return tuple(each if is_wanted else None for each, is_wanted in zip(found, wanted, strict=False))
        # Views, because one argument may have been computed from another.
        arguments: list[Any] = [None if each is None else each.view_as(each) for each in ctx.arguments]
        leaves = [each for each, is_wanted in zip(arguments, wanted, strict=False) if is_wanted]
        outputs = [each for each in recurrence(*arguments) if each.requires_grad]
        exact = iter(torch.autograd.grad(outputs, leaves, given[: len(outputs)], create_graph=True))
        return tuple(next(exact) if is_wanted else None for is_wanted in wanted)

    return differentiate


torch.library.register_fake("millrace::linear_scan", _linear_scan)
torch.library.register_fake("millrace::linear_scan_backward", _linear_scan_backward)
torch.library.register_fake("millrace::selective_scan", _selective_scan)
torch.library.register_fake("millrace::selective_scan_backward", _selective_scan_backward)
torch.library.register_autograd(
    "millrace::linear_scan",
    _gradient_rule(millrace.linear_scan_backward, linear_recurrence),
    setup_context=_save_errors,
)
torch.library.register_autograd(
    "millrace::selective_scan",
    _gradient_rule(millrace.selective_scan_backward, selective_recurrence),
    setup_context=_save_errors,
)
