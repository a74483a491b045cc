"""Shape and gradient rules of the operators on rows, which the native module defines."""

from typing import Any

import torch
from torch import Tensor

from ...ir.operators import AutogradContext, millrace, save_arguments

PACK, UNPACK = millrace.pack_rows.default, millrace.unpack_rows.default
REPEAT = millrace.repeat_rows.default
# These return their first argument if every row is live.
ROW_MOVES = ("pack_rows", "repeat_rows", "sum_repeated_rows", "unpack_rows")


def _live_rows(mask: Any, samples: int, positions: int, total: int) -> tuple[Tensor, Tensor]:
    counts = list(map(mask.fake_mode.shape_env.new_count, (samples, positions)))
    return mask.new_empty(counts, dtype=torch.int64), mask.new_empty((samples, positions))


def _attended_rows(live: Tensor, masks: object, causal: object, keys: int, transitive: bool) -> Tensor:
    return live.new_empty((live.shape[0], keys))


def _moved(x: Tensor, rows: Tensor, sample_dim: int, position_dim: int, *options: int) -> Tensor:
    dims = sample_dim, position_dim
    others = [size for dim, size in enumerate(x.shape) if dim not in dims]
    return x.new_empty([*(options[:2] or rows.shape), *others]).movedim((0, 1), dims)


def _equal_rows(live: Tensor, *_: object) -> tuple[Tensor, Tensor]:
    return live.new_empty(live.shape, dtype=torch.int64), live.new_empty(live.shape)


def _differentiate_repeat(ctx: AutogradContext, gradient: Tensor) -> tuple[Tensor | None, ...]:
    return millrace.sum_repeated_rows(gradient, *ctx.arguments[1:]), *[None] * 3


def _differentiate_pack(ctx: AutogradContext, gradient: Tensor) -> tuple[Tensor | None, ...]:
    x, rows, *dims = ctx.arguments
    return UNPACK(gradient, rows, *dims, *(x.shape[dim] for dim in dims)), *[None] * 3


def _differentiate_unpack(ctx: AutogradContext, gradient: Tensor) -> tuple[Tensor | None, ...]:
    return PACK(gradient, *ctx.arguments[1:4]), *[None] * 6


torch.library.register_fake("millrace::live_rows", _live_rows)
torch.library.register_fake("millrace::attended_rows", _attended_rows)
torch.library.register_fake("millrace::equal_rows", _equal_rows)
torch.library.register_fake("millrace::sum_repeated_rows", _moved)
_GRADIENTS = {PACK: _differentiate_pack, UNPACK: _differentiate_unpack, REPEAT: _differentiate_repeat}
for _op, _gradient in _GRADIENTS.items():
    torch.library.register_fake(_op, _moved)
    torch.library.register_autograd(_op, _gradient, setup_context=save_arguments)
