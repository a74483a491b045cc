"""Cheap substitutes for products with a large weight, for comparing two runs of the same operators.

A sketch reads one corner of the weight. It is linear in the other factor, depends on all of its elements, and
has about the product's magnitude. So a difference between the runs reaches their results as it would anyway.
"""

import functools
import itertools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

_RANK = 61  # a prime, so that the heads of a layer differ
_LEAST_ELEMENTS = 1 << 19

aten: Any = torch.ops.aten
_WITH_ADDEND = (aten.addmm.default, aten.addmm_.default)
_WEIGHT_AT = dict.fromkeys((aten.mm.default, aten.mm.out, aten._grouped_mm.default), 1)
_WEIGHT_AT |= dict.fromkeys(_WITH_ADDEND, 2)


def weight_among(func: object, args: Any, kwargs: dict[str, Any]) -> Tensor | None:
    """Returns the right factor of a product that can be sketched."""
    if func not in _WEIGHT_AT or kwargs.keys() - {"out"}:
        return None
    weight: Tensor = args[_WEIGHT_AT[func]]
    if func is aten._grouped_mm.default and (args[0].dim(), weight.dim(), len(args)) != (2, 3, 3):
        return None
    return weight if weight.numel() >= _LEAST_ELEMENTS and min(weight.shape[-2:]) >= _RANK else None


def sketch(func: object, args: Any, kwargs: dict[str, Any], load: Callable[[Tensor], Tensor]) -> Tensor:
    """``load`` gives the values of a part of the weight."""
    left, weight = args[_WEIGHT_AT[func] - 1 :][:2]
    if func is aten._grouped_mm.default:
        result = left.new_zeros(len(left), weight.shape[-1])
        for index, (begin, end) in enumerate(itertools.pairwise([0, *args[2].tolist()])):
            result[begin:end] = _product(left[begin:end], weight[index], load)
        return result  # type: ignore[no-any-return]
    result = _product(left, weight, load)
    result = (result + args[0] if func in _WITH_ADDEND else result).to(left.dtype)
    target = args[0] if func is aten.addmm_.default else kwargs.get("out")
    return result if target is None else target.copy_(result)


@functools.lru_cache(maxsize=16)
def _signs(count: int, seed: int) -> Tensor:
    with torch.inference_mode(False):
        return torch.randint(2, (count,), generator=torch.Generator().manual_seed(seed), device="cpu") * 2 - 1


def _product(left: Tensor, weight: Tensor, load: Callable[[Tensor], Tensor]) -> Tensor:
    (depth, columns), dtype = weight.shape, torch.promote_types(left.dtype, torch.float32)
    strip = weight[:_RANK] if weight.stride(0) > weight.stride(1) else weight[:, :_RANK]  # stored rows
    corner = (load(strip) * 1)[:_RANK, :_RANK].to(dtype)  # the product decodes a quantized strip
    corner = corner if corner.any() else torch.eye(_RANK, dtype=dtype, device="cpu")
    padded = torch.nn.functional.pad(left.to(dtype) * _signs(depth, 0), (0, -depth % _RANK))
    folded = padded.reshape(len(left), -(-depth // _RANK), _RANK).sum(1) @ corner
    return torch.mul(folded.repeat(1, -(-columns // _RANK))[:, :columns], _signs(columns, 1))
