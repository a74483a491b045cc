"""Shape and gradient rules of Millrace's operators, which the native module defines."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ... import _native, _torch  # noqa: F401
from ..module import device_autocast
from ..rejection import source_line, unsupported

millrace: Any = torch.ops.millrace
uniform: Callable[[list[int], int, int, Tensor], Tensor] = millrace.uniform

RECURRENT = {getattr(torch, mode): mode for mode in ("lstm", "gru", "rnn_tanh", "rnn_relu")}
# A trace records these as they are, and their gradient rules are applied when a layer is differentiated.
TRACED_WHOLE = ("rnn", "linear_scan", "selective_scan")


def is_traced_whole(function: type) -> bool:
    """Whether this is the class that ``register_autograd`` has generated for one of those operators."""
    return function.__name__.startswith(
        tuple(f"GeneratedBackwardFor_millrace_{name}" for name in TRACED_WHOLE)
    )


def stopping_gradients(results: list[Tensor]) -> list[Tensor]:
    """Detaches such an operator's results under ``no_grad``. The recorder leaves that to the caller."""
    return results if torch.is_grad_enabled() else [result.detach() for result in results]


class AutogradContext(torch.autograd.function.FunctionCtx):
    """Declares what the gradient formulas read in their ``ctx``."""

    arguments: tuple[Any, ...]
    saved_tensors: tuple[Tensor, ...]
    needs_input_grad: tuple[bool, ...]


def save_arguments(ctx: AutogradContext, inputs: tuple[object, ...], output: object) -> None:
    ctx.arguments = inputs


def _uniform(size: list[int], batch_dim: int, site: int, key: Tensor) -> Tensor:
    return key.new_empty(size, dtype=torch.float32)


def _rnn(mode: str, x: Tensor, state: list[Tensor], weights: list[Tensor], *options: bool) -> list[Tensor]:
    _torch.check(x.shape[2] == weights[0].shape[1])
    _torch.check(x.shape[1] == state[0].shape[1])
    directions, _, width = state[0].shape
    return [x.new_empty((*x.shape[:2], directions * width)), *(x.new_empty(part.shape) for part in state)]


def _rnn_backward(
    mode: str, x: Tensor, state: list[Tensor], weights: list[Tensor], *_: object
) -> list[Tensor]:
    return [x.new_empty(tensor.shape) for tensor in (x, *state, *weights)]


def _differentiate_rnn(ctx: AutogradContext, gradients: list[Tensor]) -> tuple[object, ...]:
    x, *rest = millrace.rnn_backward(*ctx.arguments, gradients)
    states = len(ctx.arguments[2])
    return None, x, rest[:states], rest[states:], None, None


torch.library.register_fake("millrace::uniform", _uniform)
torch.library.register_fake("millrace::rnn", _rnn)
torch.library.register_fake("millrace::rnn_backward", _rnn_backward)
torch.library.register_autograd("millrace::rnn", _differentiate_rnn, setup_context=save_arguments)


def _dtype_under_autocast(
    mode: str, of_input: torch.dtype, of_state: torch.dtype, of_weights: torch.dtype
) -> torch.dtype:
    """Finds the dtype of a recurrent layer's result by running one, as it depends on the kernel."""
    with _torch.disable_current_modes(), _torch.DisableTorchFunction():
        x, state = (torch.zeros(1, 1, 1, dtype=dtype, device="cpu") for dtype in (of_input, of_state))
        weight = x.new_zeros({"lstm": 4, "gru": 3}.get(mode, 1), 1, dtype=of_weights)
        initial = (state, state) if mode == "lstm" else state
        output: Tensor = getattr(torch, mode)(x, initial, [weight] * 2, False, 1, 0.0, True, False, False)[0]
        return output.dtype


def recurrent(path: str, mode: str, x: Tensor, state: Any, weights: Any, *options: Any) -> tuple[Tensor, ...]:
    """Runs ``torch.lstm`` or a relative as one operator per layer, which keeps the length symbolic."""
    if isinstance(state, Tensor) and not state.is_floating_point():
        advice = "pass the padded tensor and mask the result"
        raise unsupported(path, "the sizes of a packed sequence depend on the data", advice, source_line())
    has_biases, layers, dropout, training, bidirectional, batch_first = options
    states = list(state) if mode == "lstm" else [state]
    directions, count = 1 + bidirectional, len(weights) // layers
    if device_autocast.is_active():
        reason = "it is a recurrent layer under a GPU's autocast"
        raise unsupported(path, reason, "turn autocast off around it", source_line())
    if torch.is_autocast_enabled("cpu"):
        dtype = _dtype_under_autocast(mode, x.dtype, states[0].dtype, weights[0].dtype)
        x, states, weights = x.to(dtype), [t.to(dtype) for t in states], [t.to(dtype) for t in weights]
    x = x.transpose(0, 1) if batch_first else x
    finals = []
    for layer in range(layers):
        if layer > 0:
            x = torch.dropout(x, dropout, training)
        initial = [part[layer * directions : (layer + 1) * directions] for part in states]
        own = list(weights[layer * count : (layer + 1) * count])
        x, *final = stopping_gradients(millrace.rnn(mode, x, initial, own, has_biases, bidirectional))
        finals.append(final)
    return x.transpose(0, 1) if batch_first else x, *(torch.cat(parts) for parts in zip(*finals, strict=True))
