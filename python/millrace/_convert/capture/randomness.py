"""Expresses PyTorch's random operators as functions of uniform draws.

The trace and the eager reference both go through ``draw``, so they number their draws alike.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..ir.graph import aten, bind, operator_name

_SUPPORTED = {
    "bernoulli",
    "exponential",
    "native_dropout",
    "normal",
    "rand",
    "rand_like",
    "randn",
    "randn_like",
    "uniform",
}
_DISCRETE = {"geometric", "multinomial", "randint", "randint_like", "random", "randperm"}
_BITS_PER_DRAW = 21

Uniform = Callable[[Sequence[int]], Tensor]


def is_random(op: _torch.OpOverload) -> bool:
    return torch.Tag.nondeterministic_seeded in op.tags and "flash_attention_for_cpu" not in _torch.opname(op)


def is_discrete(op: _torch.OpOverload) -> bool:
    return operator_name(op).rstrip("_") in _DISCRETE


def is_supported(op: _torch.OpOverload) -> bool:
    return operator_name(op).rstrip("_") in _SUPPORTED | _DISCRETE


def _arguments(op: _torch.OpOverload, args: Sequence[object], kwargs: dict[str, object]) -> dict[str, Any]:
    names = (formal.name for formal in _torch.schema(op).arguments)
    return dict(zip(names, bind(op, args, kwargs), strict=True))


def valid_parameters(
    op: _torch.OpOverload, args: Sequence[object], kwargs: dict[str, object]
) -> Tensor | None:
    """Returns where the tensors that define the distribution are valid; None if numbers define it."""
    named, name = _arguments(op, args, kwargs), _torch.opname(op).rstrip("_")
    given = {"bernoulli": named.get("p", named.get("self")), "multinomial": named.get("self")}
    parameter = given.get(name, named.get("std"))
    if not isinstance(parameter, Tensor):
        return None
    valid: Tensor = parameter >= 0
    if name == "multinomial":
        return valid * (parameter < math.inf) * (parameter > 0).any(-1, True)
    return valid * (parameter <= 1) if name == "bernoulli" else valid


def draw(op: _torch.OpOverload, args: Sequence[Any], kwargs: dict[str, object], uniform: Uniform) -> Any:
    named, name = _arguments(op, args, kwargs), _torch.opname(op).rstrip("_")
    if "out" in named:
        named["dtype"] = named["out"].dtype
    result = _discrete(name, named, uniform) if is_discrete(op) else _continuous(name, args, named, uniform)
    if "out" in named:
        return aten.mul.out(result, True, out=named["out"])
    if name.endswith("_like"):  # it has the strides of its model
        like = aten.empty_like(args[0], dtype=result.dtype, memory_format=named.get("memory_format"))
        return like.copy_(result)
    return args[0].copy_(result) if _torch.schema(op).is_mutable else result


def _integers(shape: Sequence[int], uniform: Uniform) -> Tensor:
    """Draws integers uniformly from [0, 2**63)."""
    base = 1 << _BITS_PER_DRAW
    high, middle, low = (aten._to_copy(uniform(shape) * base, dtype=torch.int64) for _ in range(3))
    result: Tensor = (high * base + middle) * base + low
    return result


def _largest_integer(dtype: torch.dtype) -> int:
    if dtype.is_floating_point:
        return int(2 / torch.finfo(dtype).eps)
    return 1 if dtype == torch.bool else torch.iinfo(dtype).max


def _multinomial(weights: Tensor, count: int, replacement: bool, uniform: Uniform) -> Any:
    weights = aten._to_copy(aten.detach(weights), dtype=torch.float64)
    if replacement:
        bounds = weights.cumsum(-1)
        return aten.searchsorted(bounds, uniform([*weights.shape[:-1], count]) * bounds.amax(-1, True))
    return aten.topk(weights / -uniform(weights.shape).log(), count)[1]


def _discrete(name: str, named: dict[str, Any], uniform: Uniform) -> Any:
    like: Any = named.get("self")
    dtype = named.get("dtype") or (torch.int64 if like is None else like.dtype)
    if name == "multinomial":
        return _multinomial(like, named["num_samples"], named["replacement"], uniform)
    if name == "geometric":
        result = (uniform(like.shape).log() / math.log1p(-named["p"])).ceil()
    elif name == "randperm":
        result = aten.sort(_integers([named["n"]], uniform))[1]
    else:
        result = _integers(named["size"] if like is None else like.shape, uniform)
        low, high = named.get("low", named.get("from", 0)), named.get("high", named.get("to"))
        span = (_largest_integer(dtype) + 1 if high is None else high) - low
        if span <= 0 or (isinstance(span, int) and span > 1 << 63):
            raise ValueError(f"cannot draw integers from {low} to {high}")
        result = (result if isinstance(span, int) and span == 1 << 63 else result % span) + low
    return result if result.dtype == dtype else aten._to_copy(result, dtype=dtype)


def _continuous(name: str, args: Sequence[Any], named: dict[str, Any], uniform: Uniform) -> Any:
    tensors = [arg for arg in args if isinstance(arg, Tensor)]
    dtype = named.get("dtype") or (tensors[0].dtype if tensors else torch.get_default_dtype())
    if name == "normal" and "self" not in named and tensors:
        values = uniform(aten.add(tensors[0], tensors[-1]).shape)
    else:
        values = uniform(tensors[0].shape if tensors else named["size"])

    def cast(tensor: Tensor) -> Any:
        return tensor if tensor.dtype == dtype else aten._to_copy(tensor, dtype=dtype)

    if name == "native_dropout":
        keep = 1.0 if named["train"] is False else 1.0 - named["p"]
        mask = values < keep
        return args[0] * (cast(mask) * (1.0 / keep if keep else 0.0)), mask
    if name == "bernoulli":
        result = cast(values < named.get("p", args[0]))
    elif name == "uniform":
        result = cast(values) * (named["to"] - named["from"]) + named["from"]
    elif name == "exponential":
        result = cast(values).log() / -named["lambd"]
    elif name in ("rand", "rand_like"):
        result = cast(values)
    else:
        result = aten.special_ndtri(cast(values))
        if name == "normal":  # PyTorch gives the mean and the deviation no gradient
            result = aten.detach.default(result * named["std"] + named["mean"])
    return result
