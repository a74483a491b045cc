"""Shape and gradient rules of Millrace's operators, which the native module defines."""

from typing import Any

import torch
from torch import Tensor

from .. import _native  # noqa: F401
from .rejection import source_line, unsupported

millrace: Any = torch.ops.millrace

RECURRENT = {torch.lstm: "lstm", torch.gru: "gru", torch.rnn_tanh: "rnn_tanh", torch.rnn_relu: "rnn_relu"}


def _uniform(size: list[int], batch_dim: int, site: int, key: Tensor) -> Tensor:
    return key.new_empty(size, dtype=torch.float32)


def _rnn(mode: str, x: Tensor, state: list[Tensor], weights: list[Tensor], *options: bool) -> list[Tensor]:
    torch._check(x.shape[2] == weights[0].shape[1])
    torch._check(x.shape[1] == state[0].shape[1])
    directions, _, width = state[0].shape
    return [x.new_empty((*x.shape[:2], directions * width)), *(x.new_empty(part.shape) for part in state)]


def _rnn_backward(mode: str, x: Tensor, state: list[Tensor], weights: list[Tensor], *_: Any) -> list[Tensor]:
    return [x.new_empty(tensor.shape) for tensor in (x, *state, *weights)]


def _save_rnn(ctx: Any, inputs: tuple[Any, ...], output: list[Tensor]) -> None:
    ctx.arguments = inputs


def _differentiate_rnn(ctx: Any, gradients: list[Tensor]) -> tuple[Any, ...]:
    x, *rest = millrace.rnn_backward(*ctx.arguments, gradients)
    states = len(ctx.arguments[2])
    return None, x, rest[:states], rest[states:], None, None


torch.library.register_fake("millrace::uniform", _uniform)
torch.library.register_fake("millrace::rnn", _rnn)
torch.library.register_fake("millrace::rnn_backward", _rnn_backward)
torch.library.register_autograd("millrace::rnn", _differentiate_rnn, setup_context=_save_rnn)


def recurrent(path: str, mode: str, x: Tensor, state: Any, weights: Any, *options: Any) -> tuple[Tensor, ...]:
    """``torch.lstm`` and its relatives as one operator per layer, which keeps the length open."""
    if isinstance(state, Tensor) and not state.is_floating_point():
        advice = "pass the padded tensor and mask the result"
        raise unsupported(path, "the sizes of a packed sequence depend on the data", advice, source_line())
    has_biases, layers, dropout, training, bidirectional, batch_first = options
    states = list(state) if mode == "lstm" else [state]
    directions, count = 1 + bidirectional, len(weights) // layers
    x = x.transpose(0, 1) if batch_first else x
    finals = []
    for layer in range(layers):
        if layer > 0:
            x = torch.dropout(x, dropout, training)
        initial = [part[layer * directions : (layer + 1) * directions] for part in states]
        own = list(weights[layer * count : (layer + 1) * count])
        results = millrace.rnn(mode, x, initial, own, has_biases, bidirectional)
        x, *final = results if torch.is_grad_enabled() else (result.detach() for result in results)
        finals.append(final)
    return x.transpose(0, 1) if batch_first else x, *(torch.cat(parts) for parts in zip(*finals, strict=True))
