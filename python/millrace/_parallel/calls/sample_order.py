"""Brings samples with equal beginnings together, since only one microbatch can share their rows.

DPO puts the two answers to a prompt half a batch apart, and GRPO shuffles its groups.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from ..._convert.ir import sizes
from ..._convert.ir.graph import Value

_ROWS_PER_SAVED_ROW = 16  # fewer saved rows would not repay the copies of the outputs


def _repeated_rows(tokens: Tensor) -> int:
    """Counts the rows with which a sample begins like the one before it."""
    return int((tokens[1:] == tokens[:-1]).cumprod(1).sum())


def grouped(inputs: Sequence[Tensor], values: Sequence[Value]) -> Tensor | None:
    """Returns the samples' indices, sorted by their tokens, or None if that would save little.

    The tokens are the matrix of integers with the largest values. Reading a GPU's would wait for it.
    """
    matrices = [
        each
        for each, value in zip(inputs, values, strict=True)
        if sizes.has_batch(value.shape) and each.dim() == 2 and each.is_cpu and each.numel()
    ]
    matrices = [each for each in matrices if each.dtype in (torch.int32, torch.int64)]
    if not matrices:
        return None
    tokens = max(matrices, key=lambda each: int(each.max()))
    order = torch.tensor(sorted(range(len(tokens)), key=tokens.tolist().__getitem__), device="cpu")
    saved = _repeated_rows(tokens[order]) - _repeated_rows(tokens)
    return order if saved * _ROWS_PER_SAVED_ROW >= tokens.numel() else None


def reordered(inputs: list[Tensor], values: Sequence[Value], order: Tensor | None) -> list[Tensor]:
    if order is None:
        return inputs
    pairs = zip(inputs, values, strict=True)
    return [each[order] if sizes.has_batch(value.shape) else each for each, value in pairs]
