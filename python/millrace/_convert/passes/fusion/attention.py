"""Finds attention, whether PyTorch ran it as one kernel, decomposed it, or the model wrote it out."""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from ...ir.graph import Argument, Value, aten
from ...ir.operators import AutogradContext, millrace
from .rewriter import FULL_PRECISION, Rewriter, is_last_dim, is_number


@dataclass
class _Scores:
    query: Value
    key: Value
    scale: float | None
    mask: Value | None = None
    is_causal: bool = False


def drop_empty_cache(graph: Rewriter, output: Value) -> None:
    """Removes the concatenation with an empty constant that starts a key-value cache."""
    if (node := graph.producer(output, "cat")) and len(node.args[0]) == 2:
        old, new = node.args[0]
        while copy := graph.producer(old, "clone", "detach"):
            old = copy.args[0]
        if old.name.startswith("tensor.constant.") and 0 in old.shape and new.dtype == output.dtype:
            graph.replace([output], aten.clone.default, new, memory_format=torch.contiguous_format)


def fuse_flash(graph: Rewriter, output: Value) -> None:
    if node := graph.producer(output, "_scaled_dot_product_flash_attention_for_cpu"):
        query, key, value, _, is_causal, mask, scale = node.args
        _replace(graph, node.results, _Scores(query, key, scale, mask, is_causal), value, softmax="flash")


def fuse_decomposed(graph: Rewriter, output: Value) -> None:
    factors = _factors(graph, output)
    if not factors or output.dtype not in FULL_PRECISION:
        return
    weights, value = factors
    probabilities, dropout = _without_dropout(graph, weights)
    softmax = graph.producer(probabilities, "_safe_softmax", "_softmax")
    if not softmax or not is_last_dim(softmax.args[1], weights) or probabilities.shape != weights.shape:
        return
    scores = _masked_scores(graph, softmax.args[0])
    if (
        scores
        and scores.query.dtype == output.dtype
        and all(map(graph.has_one_use, (weights, probabilities)))
    ):
        kind = "safe" if softmax.name == "_safe_softmax" else "plain"
        _replace(
            graph, [output, Value(output.dtype, output.shape[:3])], scores, value, softmax=kind, **dropout
        )


def _factors(graph: Rewriter, product: Value) -> tuple[Value, Value] | None:
    """Returns the operands of a ``torch.matmul`` on four dimensions, if the product is one."""
    reshape = graph.producer(product, "reshape")
    bmm = reshape and graph.producer(reshape.args[0], "bmm")
    if not bmm or product.shape[2:] != bmm.results[0].shape[1:]:
        return None
    found = [
        graph.uncloned(merge.args[0])
        for factor in bmm.args
        if (merge := graph.producer(factor, "reshape"))
        and merge.args[0].shape == (*product.shape[:2], *factor.shape[1:])
    ]
    return (found[0], found[1]) if len(found) == 2 else None


def _without_dropout(graph: Rewriter, weights: Value) -> tuple[Value, dict[str, Argument]]:
    """Returns the operand of a dropout, and the fused operator's arguments that repeat its draws."""
    for source, noise in graph.operands(weights, "mul"):
        flags, factor = graph.unscaled(noise)
        cast = graph.producer(flags, "_to_copy")
        less = cast and graph.producer(cast.args[0], "lt")
        draw = less and graph.producer(less.args[0], "uniform")
        if not less or not draw or (flags.shape, flags.dtype) != (weights.shape, weights.dtype):
            continue
        keep, (_, batch_dim, site, key) = less.args[1], draw.args
        if is_number(keep) and 0 < keep < 1 and factor == 1 / keep and batch_dim <= 1:
            return source, {"dropout_p": 1 - keep, "batch_dim": batch_dim, "site": site, "random_key": key}
    return weights, {}


def _scores(graph: Rewriter, value: Value) -> _Scores | None:
    product, scale = graph.unscaled(value)
    factors = _factors(graph, product)
    if not factors:
        return None
    (query, of_query), (columns, of_key) = map(graph.unscaled, factors)
    transpose = graph.producer(columns, "transpose")
    if transpose and {dim % 4 for dim in transpose.args[1:]} == {2, 3}:
        key = transpose.args[0]
    else:
        batch, heads, width, keys = columns.shape
        key = graph.emit(aten.transpose.int, columns.dtype, (batch, heads, keys, width), columns, 2, 3)
    return _Scores(query, key, scale * of_query * of_key)


def _masked_scores(graph: Rewriter, masked: Value) -> _Scores | None:
    def scores_of(source: Value, mask: Value) -> _Scores | None:
        fits = isinstance(source, Value) and (source.shape, source.dtype) == (masked.shape, masked.dtype)
        return _scores(graph, source) if fits and isinstance(mask, Value) else None

    for source, mask in graph.operands(masked, "add"):
        if scores := scores_of(source, mask):
            scores.mask = mask
            if mask.dtype != masked.dtype:
                scores.mask = graph.emit(
                    aten._to_copy.default, masked.dtype, mask.shape, mask, dtype=masked.dtype
                )
            return scores
    fill = graph.producer(masked, "masked_fill")
    if fill and fill.args[2] == -math.inf and (scores := scores_of(*fill.args[:2])):
        scores.mask = graph.emit(aten.logical_not.default, torch.bool, fill.args[1].shape, fill.args[1])
        return scores
    return _scores(graph, masked)


def _boolean_mask(graph: Rewriter, mask: Value) -> Value:
    """Undoes PyTorch's conversion to an additive mask."""
    cast = graph.producer(mask, "_to_copy") if mask.dtype.is_floating_point else None
    if where := graph.producer(cast.args[0] if cast else mask, "where"):
        constants = [graph.producer(branch, "scalar_tensor") for branch in where.args[1:]]
        if [node and node.args[0] for node in constants] == [0, -math.inf]:
            mask = where.args[0]
    return graph.uncloned(mask)


def _is_causal_mask(graph: Rewriter, mask: Value, scores: _Scores) -> bool:
    tril = graph.producer(mask, "tril")
    fits = mask.dtype == torch.bool and mask.shape == (scores.query.shape[2], scores.key.shape[2])
    return bool(fits and tril and tril.args[1] == 0 and graph.producer(tril.args[0], "ones"))


def _unrepeated(graph: Rewriter, heads: Value) -> Value:
    """Undoes ``repeat_interleave`` along the heads."""
    reshape = graph.producer(graph.uncloned(heads), "reshape")
    expand = reshape and graph.producer(graph.uncloned(reshape.args[0]), "expand")
    unsqueeze = expand and graph.producer(expand.args[0], "unsqueeze")
    if not expand or not unsqueeze or unsqueeze.args[1] not in (2, -3):
        return heads
    source: Value = unsqueeze.args[0]
    repeated = expand.results[0].shape
    grouped = (heads.shape[0], *repeated[1:2], *heads.shape[2:])
    return source if source.shape == grouped == (*repeated[:2], *repeated[3:]) else heads


def _replace(
    graph: Rewriter, results: list[Value], scores: _Scores, value: Value, **options: Argument
) -> None:
    pair = [_unrepeated(graph, scores.key), _unrepeated(graph, value)]
    if pair[0].shape[1] != pair[1].shape[1]:
        pair = [scores.key, value]
    mask, is_causal = scores.mask and _boolean_mask(graph, scores.mask), scores.is_causal
    if mask and _is_causal_mask(graph, mask, scores):
        mask, is_causal = None, True
    tensors = map(graph.uncloned, (scores.query, *pair))
    graph.replace(
        results, millrace.attention.default, *tensors, mask, None, is_causal, scores.scale, **options
    )


def _new_heads(like: Tensor, width: int) -> Tensor:
    batch, heads, rows, _ = like.shape
    return like.new_empty((batch, rows, heads, width)).transpose(1, 2)


def _attention(query: Tensor, key: Tensor, value: Tensor, *_: object) -> tuple[Tensor, Tensor]:
    dtype = torch.promote_types(query.dtype, torch.float32)
    return _new_heads(query, value.shape[3]), query.new_empty(query.shape[:3], dtype=dtype)


def _attention_backward(
    query: Tensor, key: Tensor, value: Tensor, *rest: object
) -> tuple[Tensor | None, ...]:
    of_scores = query.new_empty((*query.shape[:3], key.shape[2])) if rest[-1] else None
    return *(_new_heads(each, each.shape[3]) for each in (query, key, value)), of_scores


def _save(ctx: AutogradContext, inputs: tuple[object, ...], output: tuple[Tensor, Tensor]) -> None:
    ctx.arguments = inputs
    ctx.mark_non_differentiable(output[1])
    ctx.save_for_backward(*output)


def _differentiate(ctx: AutogradContext, gradient: Tensor, _: Tensor) -> tuple[Tensor | None, ...]:
    """Returns the gradients. Autograd sums that of the scores to the shape of the mask."""
    needs = ctx.needs_input_grad
    gradients = millrace.attention_backward(*ctx.arguments, gradient, *ctx.saved_tensors, needs[3])
    return *gradients, *[None] * (len(needs) - len(gradients))


torch.library.register_fake("millrace::attention", _attention)
torch.library.register_fake("millrace::attention_backward", _attention_backward)
torch.library.register_autograd("millrace::attention", _differentiate, setup_context=_save)
