"""PyTorch's random operators as functions of one uniform draw.

The trace and the eager reference both go through ``draw``, so they number their draws alike.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from .graph import aten, bind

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


def is_random(op: Any) -> bool:
    return torch.Tag.nondeterministic_seeded in op.tags and "flash_attention_for_cpu" not in op._opname


def is_supported(op: Any) -> bool:
    return op._opname.rstrip("_") in _SUPPORTED


def draw(op: Any, args: Sequence[Any], kwargs: dict[str, Any], uniform: Callable[[Any], Tensor]) -> Any:
    named = dict(zip((formal.name for formal in op._schema.arguments), bind(op, args, kwargs), strict=True))
    name = op._opname.rstrip("_")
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
    return args[0].copy_(result) if op._schema.is_mutable else result
