"""Computes the fake results of operators, once for arguments of the same shapes and strides.

PyTorch's own cache builds every result's strides and storage size again, in symbolic arithmetic.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..ir.graph import Operator, aten, invoke, is_extension, leaves

SYMBOLIC = (torch.SymInt, torch.SymFloat, torch.SymBool)
_CPU = torch.device("cpu")
# Pointwise operators that accept every floating-point dtype, and keep it.
_ARITHMETIC = {
    *("add", "sub", "mul", "div", "neg", "pow", "rsqrt", "relu", "threshold_backward"),
    *(
        name + suffix
        for name in ("gelu", "hardsigmoid", "hardswish", "hardtanh", "sigmoid", "silu", "tanh")
        for suffix in ("", "_backward")
    ),
}


def _sizes(sizes: Sequence[object]) -> tuple[object, ...]:
    return tuple([size.node.expr if isinstance(size, torch.SymInt) else size for size in sizes])


def _key(argument: object) -> tuple[object, ...]:
    if isinstance(argument, Tensor):
        return argument.dtype, _sizes([*argument.shape, *argument.stride(), argument.storage_offset()])
    if isinstance(argument, list):
        return tuple(map(_key, argument))
    return type(argument), argument.node.expr if isinstance(argument, SYMBOLIC) else argument


class FakeResults:
    """A cache of fake results. Equal ones share a storage, so only the recorder knows which are views."""

    def __init__(self, mode: _torch.FakeTensorMode) -> None:
        self._mode = mode
        mode.cache_enabled = False
        self._known: dict[Hashable, object] = {}  # with meta tensors in place of fake ones
        self._metas: dict[Hashable, Tensor] = {}

    def empty(self, shape: Sequence[int], dtype: torch.dtype, strides: Sequence[int] | None = None) -> Tensor:
        fake: Tensor = self._fakes(self._meta(shape, dtype, strides))
        return fake

    def call(self, op: Any, args: list[Any]) -> Any:
        """Returns the operator's fake result. Only the first of equal calls adds guards."""
        env: Any = self._mode.shape_env
        tensors = [leaf for leaf in leaves(args) if isinstance(leaf, Tensor)]
        varies = is_extension(op) or _torch.schema(op).is_mutable or torch.Tag.dynamic_output_shape in op.tags
        varies |= op.name() == "millrace::live_rows"  # each call makes new sizes
        if varies or torch.is_inference_mode_enabled() or not all(map(self._is_plain, tensors)):
            return self._compute(op, args)
        key = (op, _key(args), torch.get_default_dtype(), _torch.suppresses_guards(env)())
        known = self._known.get(key)
        if known is None:
            known = self._known[key] = self._by_rule(op, args, tensors)
        if known is not None:
            return self._fakes(known)
        counts = len(env.pending_fresh_unbacked_symbols)
        result = self._compute(op, args)
        parts = [part for part in leaves(result) if part is not None]
        is_new = set(map(id, tensors)).isdisjoint(map(id, parts))
        if is_new and all(map(self._is_plain, parts)) and counts == len(env.pending_fresh_unbacked_symbols):
            with _torch.in_kernel_invocation_manager(self._mode):
                self._known[key] = _map_results(result, Tensor.detach)
        return result

    def _compute(self, op: Operator, args: Sequence[object]) -> object:
        with self._mode, _torch.enable_python_dispatcher():
            return invoke(op, args)

    def _is_plain(self, fake: object) -> bool:
        return (
            isinstance(fake, _torch.FakeTensor)
            and (fake.fake_mode, fake.fake_device, fake.layout) == (self._mode, _CPU, torch.strided)
            and not (fake.is_conj() or fake.is_neg() or fake.constant is not None)
        )

    def _fakes(self, metas: Any) -> Any:
        with _torch.BelowADInplaceOrView():  # each gets its own version counter
            return _map_results(metas, lambda meta: _torch.FakeTensor(self._mode, meta, _CPU))

    def _meta(self, shape: Sequence[int], dtype: torch.dtype, strides: Sequence[int] | None = None) -> Tensor:
        key = (dtype, _sizes(shape), strides, torch.is_inference_mode_enabled())
        if key not in self._metas:
            with _torch.in_kernel_invocation_manager(self._mode):
                self._metas[key] = (
                    torch.empty(shape, dtype=dtype, device="meta")
                    if strides is None
                    else torch.empty_strided(shape, strides, dtype=dtype, device="meta")
                )
        return self._metas[key]

    def _by_rule(self, op: Any, args: list[Any], tensors: list[Tensor]) -> Any:
        """Infers the result of a common operator that PyTorch would decompose; None if that needs a guard."""
        normalizes = op is aten._native_batch_norm_legit_functional.default and args[5]
        differentiates = op is aten.native_batch_norm_backward.default and all(args[-1])
        if not tensors or not (normalizes or differentiates or _torch.opname(op) in _ARITHMETIC):
            return None
        dtype = tensors[0].dtype
        if dtype not in (torch.float32, torch.float64) or any(isinstance(arg, complex) for arg in args):
            return None
        metas = [self._meta(tensor.shape, dtype) for tensor in tensors]
        if _key(metas) != _key(tensors):  # another dtype, or not contiguous
            return None
        shapes = [_sizes(tensor.shape) for tensor in tensors]
        if normalizes or differentiates:
            fits = all(shape == shapes[0][1:2] for shape in shapes[1 if normalizes else 2 :])
            return (metas[0], *[metas[-1]] * (4 if normalizes else 2)) if fits else None
        for meta, whole in zip(metas, shapes, strict=True):
            if all(_broadcasts(shape, whole) for shape in shapes):
                return meta
        return None


def _broadcasts(shape: Sequence[object], whole: Sequence[object]) -> bool:
    pairs = zip(reversed(shape), reversed(whole), strict=False)
    return len(shape) <= len(whole) and all(size in (1, other) for size, other in pairs)


def _map_results(result: object, function: Callable[..., Tensor]) -> object:
    if isinstance(result, list | tuple):
        parts = [_map_results(part, function) for part in result]
        return parts if isinstance(result, list) else tuple(parts)
    return None if result is None else function(result)
