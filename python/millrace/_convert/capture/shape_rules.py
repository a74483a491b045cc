"""The result shapes of common operators, which PyTorch would find by running their decompositions.

A rule gets the shapes of contiguous tensors in place of the tensors, and returns those of contiguous results
with the same dtype. It returns None where the operator would need a guard, or raise an error.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch

from ... import _torch
from ..ir.graph import aten

Shapes = torch.Size | tuple[torch.Size, ...] | None

# Pointwise operators that accept every floating-point dtype, and keep it.
_ARITHMETIC = {
    *("add", "sub", "mul", "div", "neg", "pow", "rsqrt", "relu", "threshold_backward"),
    *(
        name + suffix
        for name in ("gelu", "hardsigmoid", "hardswish", "hardtanh", "sigmoid", "silu", "tanh")
        for suffix in ("", "_backward")
    ),
}


def expressions(sizes: Sequence[object]) -> tuple[Any, ...]:
    """Returns the sizes in a form that can be compared without adding a guard."""
    return tuple([size.node.expr if isinstance(size, torch.SymInt) else size for size in sizes])


def _are(shape: Sequence[object], *others: Sequence[object] | None) -> bool:
    return all(other is not None and expressions(other) == expressions(shape) for other in others)


def _pointwise(*args: object) -> Shapes:
    shapes = [arg for arg in args if isinstance(arg, torch.Size)]

    def broadcasts(shape: torch.Size, whole: torch.Size) -> bool:
        pairs = zip(reversed(expressions(shape)), reversed(expressions(whole)), strict=False)
        return len(shape) <= len(whole) and all(size in (1, other) for size, other in pairs)

    return next((whole for whole in shapes if all(broadcasts(each, whole) for each in shapes)), None)


def _view(x: torch.Size, shape: Sequence[int]) -> Shapes:
    is_given = all(isinstance(size, torch.SymInt) or size > 0 for size in shape)
    same = is_given and math.prod(expressions(shape)) == math.prod(expressions(x))
    return torch.Size(shape) if same else None


def _mm(left: torch.Size, right: torch.Size) -> Shapes:
    fits = len(left) == len(right) == 2 and _are(left[1:], right[:1])
    return torch.Size([left[0], right[1]]) if fits else None


def _addmm(bias: torch.Size, left: torch.Size, right: torch.Size, *_: object) -> Shapes:
    return _mm(left, right) if _are(bias, right[1:]) else None


def _batch_norm(x: torch.Size, *args: Any) -> Shapes:
    return (x, *[x[1:2]] * 4) if args[4] and _are(x[1:2], *filter(None, args[:4])) else None


def _batch_norm_backward(gradient: torch.Size, x: torch.Size, *args: Any) -> Shapes:
    fits = all(args[-1]) and _are(x, gradient) and _are(x[1:2], *filter(None, args[:5]))
    return (x, x[1:2], x[1:2]) if fits else None


def _layer_norm(x: torch.Size, row: Sequence[int], *args: Any) -> Shapes:
    if not row or not _are(row, x[-len(row) :], *filter(None, args[:2])):
        return None
    return x, *[torch.Size([*x[: -len(row)], *[1] * len(row)])] * 2


def _layer_norm_backward(gradient: torch.Size, x: torch.Size, row: Sequence[int], *args: Any) -> Shapes:
    _, _, weight, bias, wanted = args
    return (x, weight, bias) if all(wanted) and _are(x, gradient) and _are(row, weight, bias) else None


def _group_norm(x: torch.Size, *args: Any) -> Shapes:
    weight, bias, samples, channels, pixels, groups, _ = args
    fits = isinstance(channels, int) and groups > 0 and channels % groups == 0
    fits = fits and _are([channels], weight, bias) and _are(x[:2], [samples, channels])
    if not fits or math.prod(expressions(x[2:])) != expressions([pixels])[0]:
        return None
    return x, *[torch.Size([samples, groups])] * 2


def _group_norm_backward(gradient: torch.Size, x: torch.Size, *args: Any) -> Shapes:
    weight, wanted = args[2], args[-1]
    return (x, weight, weight) if all(wanted) and _are(x, gradient) and _are(x[1:2], weight) else None


_RULES: dict[object, Callable[..., Shapes]] = {
    aten.view.default: _view,
    aten._unsafe_view.default: _view,
    aten.mm.default: _mm,
    aten.addmm.default: _addmm,
    aten._native_batch_norm_legit_functional.default: _batch_norm,
    aten.native_batch_norm_backward.default: _batch_norm_backward,
    aten.native_layer_norm.default: _layer_norm,
    aten.native_layer_norm_backward.default: _layer_norm_backward,
    aten.native_group_norm.default: _group_norm,
    aten.native_group_norm_backward.default: _group_norm_backward,
}


def rule_for(op: object) -> Callable[..., Shapes] | None:
    return _pointwise if _torch.opname(op) in _ARITHMETIC else _RULES.get(op)


def takes_strides_of(op: object, tensor: torch.Tensor) -> bool:
    """Whether the operator's rule also holds for this tensor, if it is not contiguous.

    A pointwise result is contiguous if its operands have their dimensions in the usual order, as slices do.
    """
    if rule_for(op) is not _pointwise:
        return _RULES.get(op) in (_mm, _addmm)
    sizes, strides = (
        [each.node.hint if isinstance(each, torch.SymInt) else each for each in numbers]
        for numbers in (tensor.shape, tensor.stride())
    )
    if None in (*sizes, *strides) or min(sizes, default=0) <= 1:
        return False
    return all(outer > inner for outer, inner in itertools.pairwise([*strides, 0]))
