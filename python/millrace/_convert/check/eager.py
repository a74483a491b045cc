"""Dispatch modes that make PyTorch a reference: Millrace's random numbers, exact sums, and jitter."""

import contextlib
import itertools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..capture import randomness
from ..ir.operators import uniform

_PRODUCTS = {"addmm", "bmm", "convolution", "mm"}
_MATRIX_PRODUCTS = {torch.ops.aten.addmm.default, torch.ops.aten.bmm.default, torch.ops.aten.mm.default}
_FUSED_NORMS = {
    "native_batch_norm",
    "_native_batch_norm_legit",
    "_native_batch_norm_legit_functional",
    "_native_batch_norm_legit_no_training",
    "native_group_norm",
}


class MillraceDraws(_torch.DispatchMode):
    def __init__(self, batch_dims: Sequence[int], key: Tensor) -> None:
        super().__init__()
        self._batch_dims, self._key = batch_dims, key
        self._sites = itertools.count()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if (
            isinstance(func, _torch.OpOverload)
            and randomness.is_random(func)
            and randomness.is_supported(func)
        ):
            devices = (each.device for each in args if isinstance(each, Tensor))
            device = (kwargs or {}).get("device") or next(devices, "cpu")
            return randomness.draw(func, args, kwargs or {}, lambda shape: self._uniform(shape).to(device))
        return func(*args, **(kwargs or {}))

    def _uniform(self, shape: Sequence[int]) -> Tensor:
        site = next(self._sites)
        batch_dim = self._batch_dims[site] if site < len(self._batch_dims) else -1
        return uniform(list(shape), batch_dim, site, self._key)


class ExactSoftmax(_torch.DispatchMode):
    """Computes log-softmax in float64.

    In float32, PyTorch's sum over 50,000 classes can move a gradient by 1e-4. Millrace's fused
    cross-entropy does not have this error.
    """

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten._log_softmax.default and args[0].dtype == torch.float32:
            return func(args[0].double(), *args[1:]).float()
        return func(*args, **(kwargs or {}))


class ExactProducts(ExactSoftmax):
    """Also computes matrix products in float64.

    Depending on PyTorch's version and the processor, a float32 product that sums over 50,000 classes can
    move a gradient by 1e-3.
    """

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in _MATRIX_PRODUCTS and args[0].dtype == torch.float32:
            return func(*(each.double() for each in args), **(kwargs or {})).float()
        return super().__torch_dispatch__(func, types, args, kwargs)


class Jitter(ExactSoftmax):
    """Also disturbs products and norms by a few units in the last place, to show what rounding can cause.

    Opposite strengths give opposite noise. One draw can miss a ReLU's operand that is almost zero, so each
    magnitude has its own. It scales the noise only of float32 convolutions, for Winograd's larger error.
    """

    def __init__(self, strength: int) -> None:
        super().__init__()
        self._strength = strength
        self._generator = torch.Generator().manual_seed(abs(strength) - 1)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = super().__torch_dispatch__(func, types, args, kwargs)
        name = getattr(func, _torch.OPNAME, None)
        if name in _PRODUCTS and result.is_floating_point():
            self._disturb(result, name == "convolution" and result.dtype == torch.float32)
        elif name in _FUSED_NORMS and result[0].dtype == torch.float32:
            self._disturb(result[0], scaled=False)
        return result

    def _disturb(self, tensor: Tensor, scaled: bool) -> None:
        noise = torch.randn(tensor.shape, dtype=tensor.dtype, generator=self._generator, device="cpu")
        units = 4 if tensor.element_size() > 2 else 1 / 4  # 16-bit products are summed in float32
        strength = self._strength if scaled else self._strength / abs(self._strength)
        scale = units * strength * torch.finfo(tensor.dtype).eps
        tensor.addcmul_(noise.to(tensor.device), tensor.abs() + tensor.abs().mean(), value=scale)


def jittered(strength: int) -> contextlib.AbstractContextManager[object]:
    return Jitter(strength) if strength else contextlib.nullcontext()
