"""Computes the fake results of operators, once for arguments of the same shapes and strides.

PyTorch's own cache builds every result's strides and storage size again, in symbolic arithmetic.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from ..ir.graph import Operator, invoke, is_extension, leaves
from . import shape_rules
from .shape_rules import expressions

SYMBOLIC = (torch.SymInt, torch.SymFloat, torch.SymBool)
_CPU = torch.device("cpu")


def argument_key(argument: object) -> tuple[object, ...]:
    """Returns what an operator's fake result may depend on."""
    if isinstance(argument, Tensor):
        return argument.dtype, expressions([*argument.shape, *argument.stride(), argument.storage_offset()])
    if isinstance(argument, list):
        return tuple(map(argument_key, argument))
    return type(argument), argument.node.expr if isinstance(argument, SYMBOLIC) else argument


class FakeResults:
    """A cache of fake results. Equal ones share a storage, so only the recorder knows which are views."""

    def __init__(self, mode: _torch.FakeTensorMode) -> None:
        self._mode = mode
        mode.cache_enabled = False
        self._known: dict[Hashable, object] = {}  # with meta tensors in place of fake ones
        self._metas: dict[Hashable, Tensor] = {}

    def empty(self, shape: Sequence[int], dtype: torch.dtype, strides: Sequence[int] | None = None) -> Tensor:
        fake: Tensor = self.from_meta(self._meta(shape, dtype, strides))
        return fake

    def call(self, op: Any, args: list[Any]) -> Any:
        """Returns the operator's fake result. Only the first of equal calls adds guards."""
        env: Any = self._mode.shape_env
        tensors = [leaf for leaf in leaves(args) if isinstance(leaf, Tensor)]
        varies = is_extension(op) or _torch.schema(op).is_mutable or torch.Tag.dynamic_output_shape in op.tags
        varies |= op.name() == "millrace::live_rows"  # each call makes new sizes
        if varies or torch.is_inference_mode_enabled() or not all(map(self._is_plain, tensors)):
            return self._compute(op, args)
        key = (op, argument_key(args), torch.get_default_dtype(), _torch.suppresses_guards(env)())
        known = self._known.get(key)
        if known is None:
            known = self._known[key] = self._by_rule(op, args, tensors)
        if known is not None:
            return self.from_meta(known)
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

    def meta_of(self, fake: Tensor) -> Tensor | None:
        """Returns a meta tensor from which equal fakes can be made, or None if it would not say all."""
        if not self._is_plain(fake):
            return None
        with _torch.disable_current_modes(), _torch.in_kernel_invocation_manager(self._mode):
            return fake.detach()

    def from_meta(self, metas: Any) -> Any:
        with _torch.BelowADInplaceOrView():  # each gets its own version counter
            return _map_results(metas, lambda meta: _torch.FakeTensor(self._mode, meta, _CPU))

    def _meta(self, shape: Sequence[int], dtype: torch.dtype, strides: Sequence[int] | None = None) -> Tensor:
        key = (dtype, expressions(shape), strides, torch.is_inference_mode_enabled())
        if key not in self._metas:
            with _torch.in_kernel_invocation_manager(self._mode):
                self._metas[key] = (
                    torch.empty(shape, dtype=dtype, device="meta")
                    if strides is None
                    else torch.empty_strided(shape, strides, dtype=dtype, device="meta")
                )
        return self._metas[key]

    def _by_rule(self, op: Any, args: list[Any], tensors: list[Tensor]) -> Any:
        """Returns the result by one of ``shape_rules``, or None."""
        rule = shape_rules.rule_for(op) if tensors else None
        if rule is None or any(isinstance(arg, complex) for arg in args):
            return None
        dtype = tensors[0].dtype
        if dtype not in (torch.float32, torch.float64) or any(each.dtype != dtype for each in tensors):
            return None
        for each in tensors:
            is_contiguous = argument_key(self._meta(each.shape, dtype)) == argument_key(each)
            if not is_contiguous and not shape_rules.takes_strides_of(op, each):
                return None
        shapes = rule(*(arg.shape if isinstance(arg, Tensor) else arg for arg in args))
        if isinstance(shapes, torch.Size):
            return self._meta(shapes, dtype)
        return shapes and tuple(self._meta(shape, dtype) for shape in shapes)


def _map_results(result: object, function: Callable[..., Tensor]) -> object:
    if isinstance(result, list | tuple):
        parts = [_map_results(part, function) for part in result]
        return parts if isinstance(result, list) else tuple(parts)
    return None if result is None else function(result)
