"""Finds ``x * rsqrt(mean(x ** 2) + epsilon) * weight`` over the last dimension."""

import torch
from torch import Tensor

from ...ir import half
from ...ir.graph import Value
from ...ir.operators import AutogradContext, millrace
from .rewriter import FULL_PRECISION, Rewriter, is_last_dim, is_number


def fuse(graph: Rewriter, output: Value) -> None:
    for x, inverse in graph.operands(output, "mul"):
        rsqrt = graph.producer(inverse, "rsqrt")
        shifted = rsqrt.args[0] if rsqrt else graph.base(inverse, -0.5)
        for variance, epsilon in graph.operands(shifted, "add"):
            if is_number(epsilon) and _is_mean_square(graph, variance, x):
                _replace(graph, output, x, None, float(epsilon))


def fuse_weight(graph: Rewriter, output: Value) -> None:
    for normalized, weight in graph.operands(output, "mul"):
        norm = graph.producer(normalized, "rms_norm")
        if not norm or norm.args[1] or not graph.has_one_use(normalized) or not isinstance(weight, Value):
            continue
        if (weight.dtype, weight.shape) == (normalized.dtype, normalized.shape[-1:]):
            _replace(graph, output, norm.args[0], weight, norm.args[2])


def fuse_casts(graph: Rewriter, output: Value) -> None:
    """Lets the norm read and write 16 bits, if the model widens its input and rounds its result."""
    narrowing = graph.producer(output, "_to_copy") if output.dtype in half.DTYPES else None
    norm = narrowing and graph.producer(narrowing.args[0], "rms_norm")
    if not norm or norm.results[0].dtype != torch.float32 or not graph.has_one_use(norm.results[0]):
        return
    widening = graph.producer(norm.args[0], "_to_copy")
    if widening and widening.args[0].dtype == output.dtype:
        _replace(graph, output, widening.args[0], *norm.args[1:])


def _is_mean_square(graph: Rewriter, variance: Value, x: Value) -> bool:
    mean = graph.producer(variance, "mean")
    if not mean or not (graph.base(mean.args[0], 2) is x or (x, x) in graph.operands(mean.args[0], "mul")):
        return False
    dims = mean.named.get("dim") or []
    fits = (variance.dtype, variance.shape) == (x.dtype, (*x.shape[:-1], 1))
    return fits and x.dtype in FULL_PRECISION and len(dims) == 1 and is_last_dim(dims[0], x)


def _replace(graph: Rewriter, output: Value, x: Value, weight: Value | None, epsilon: float) -> None:
    inverse = Value(half.widened(x.dtype), (*x.shape[:-1], 1))
    graph.replace([output, inverse], millrace.rms_norm.default, x, weight, epsilon)


def _rms_norm(x: Tensor, *_: object) -> tuple[Tensor, Tensor]:
    return x.new_empty(x.shape), x.new_empty((*x.shape[:-1], 1), dtype=half.widened(x.dtype))


def _save(ctx: AutogradContext, inputs: tuple[Tensor, ...], output: tuple[Tensor, Tensor]) -> None:
    ctx.mark_non_differentiable(output[1])
    ctx.save_for_backward(*inputs[:2], output[1])


def _differentiate(ctx: AutogradContext, gradient: Tensor, _: Tensor) -> tuple[Tensor | None, ...]:
    arguments = (*ctx.saved_tensors, gradient)
    of_weight = millrace.rms_norm_weight_gradient(*arguments) if ctx.needs_input_grad[1] else None
    return millrace.rms_norm_backward(*arguments), of_weight, None


torch.library.register_fake("millrace::rms_norm", _rms_norm)
torch.library.register_fake("millrace::rms_norm_backward", lambda x, *_: x.new_empty(x.shape))
torch.library.register_fake("millrace::rms_norm_weight_gradient", lambda x, w, *_: w.new_empty(w.shape))
torch.library.register_autograd("millrace::rms_norm", _differentiate, setup_context=_save)
