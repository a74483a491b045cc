"""PyTorch's operators on a ``Matrix``, as far as they need no decoded copy of all of it.

A rule gets the operator's arguments, with a ``Matrix`` for each quantized one. It returns a ``Matrix``, an
ordinary tensor, or None if it does not apply. millrace/model/passes/quantized_weights.cc does the same for
converted calls.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from .matrix import DTYPES, Matrix

aten: Any = torch.ops.aten

Operand = Tensor | Matrix


def _rank(matrix: Matrix) -> int:
    return matrix.codes.dim()


def _permute(matrix: Matrix, dims: Sequence[int]) -> Matrix | None:
    *leading, rows, columns = order = list(range(_rank(matrix)))
    wanted = [dim + len(order) * (dim < 0) for dim in dims]
    return matrix if wanted == order else matrix.t() if wanted == [*leading, columns, rows] else None


def _transpose(matrix: Matrix, one: int, other: int) -> Matrix | None:
    order = list(range(_rank(matrix)))
    order[one], order[other] = order[other], order[one]
    return _permute(matrix, order)


def _dim_of_codes(matrix: Matrix, dim: int) -> int | None:
    """Returns None for the dimension along a stored row, whose elements share blocks."""
    order = list(range(_rank(matrix)))
    if matrix.transposed:
        order[-2:] = order[-1], order[-2]
    return None if order[dim] == len(order) - 1 else order[dim]


def _slice(matrix: Matrix, dim: int = 0, *bounds: int | None) -> Matrix | None:
    own = _dim_of_codes(matrix, dim)
    return None if own is None else matrix.with_codes(aten.slice.Tensor(matrix.codes, own, *bounds))


def _select(matrix: Matrix, dim: int, index: int) -> Matrix | None:
    own = _dim_of_codes(matrix, dim)
    return None if own in (None, _rank(matrix) - 2) else matrix.with_codes(matrix.codes.select(own, index))


def _expand(matrix: Matrix, shape: Sequence[int], implicit: bool = False) -> Matrix | None:
    """Serves ``matmul``, which repeats a weight for each sample if the input is not contiguous."""
    if tuple(shape[-2:]) != matrix.on_meta().shape[-2:]:
        return None
    return matrix.with_codes(matrix.codes.expand(*shape[:-2], -1, -1))


def _view(matrix: Matrix, shape: Sequence[int]) -> Matrix | None:
    return matrix if tuple(shape) == matrix.on_meta().shape else None


def _to_copy(
    matrix: Matrix,
    dtype: torch.dtype | None = None,
    device: torch.device | None = None,
    memory_format: torch.memory_format | None = None,
    **options: Any,
) -> Matrix | None:
    """Shares the codes if it can, so autocast copies no weight."""
    if dtype not in (None, *DTYPES) or memory_format not in (None, torch.preserve_format):
        return None
    codes = matrix.codes.to(device or matrix.codes.device, non_blocking=options.get("non_blocking", False))
    return replace(matrix, codes=codes, encoding=matrix.encoding.to(dtype or matrix.encoding.dtype))


def _embedding(table: Operand, indices: Tensor, *options: object) -> Tensor | None:
    if not isinstance(table, Matrix) or table.transposed or _rank(table) != 2:
        return None
    return table.with_codes(aten.embedding(table.codes, indices)).decode()


def _index_select(matrix: Matrix, dim: int, index: Tensor) -> Tensor | None:
    own = _dim_of_codes(matrix, dim)
    return None if own is None else matrix.with_codes(matrix.codes.index_select(own, index)).decode()


def _index(matrix: Matrix, indices: Sequence[Tensor | None]) -> Tensor | None:
    first = indices[0]
    if matrix.transposed or len(indices) > 1 or first is None or first.dtype in (torch.bool, torch.uint8):
        return None
    return matrix.with_codes(aten.index(matrix.codes, indices)).decode()


def _can_multiply(left: Operand, right: Operand, rank: int) -> bool:
    is_mixed = isinstance(left, Tensor) and isinstance(right, Matrix)
    return is_mixed and _rank(right) == rank and left.dtype == right.encoding.dtype  # type: ignore[arg-type, union-attr]


def _mm(left: Any, right: Any) -> Tensor | None:
    if _can_multiply(right, left, 2) and right.dim() == 2:
        return left.t().multiply(right.t()).t().contiguous()  # type: ignore[no-any-return]
    return right.multiply(left) if _can_multiply(left, right, 2) else None


def _addmm(addend: Operand, left: Any, right: Any, beta: float = 1, alpha: float = 1) -> Tensor | None:
    is_sum = isinstance(addend, Tensor) and (beta, alpha) == (1, 1) and _can_multiply(left, right, 2)
    return right.multiply(left, addend) if is_sum and addend.dtype == left.dtype else None  # type: ignore[union-attr]


def _bmm(left: Any, right: Any) -> Tensor | None:
    return right.multiply(left) if _can_multiply(left, right, 3) else None


def _grouped_mm(left: Any, right: Any, offs: Tensor | None = None, *options: object) -> Tensor | None:
    is_plain = offs is not None and all(each is None for each in options)
    return right.multiply(left, offsets=offs) if is_plain and _can_multiply(left, right, 3) else None


def _mm_out(left: Operand, right: Operand, out: Tensor) -> Tensor | None:
    product = _mm(left, right)
    fits = product is not None and (product.shape, product.dtype) == (out.shape, out.dtype)
    return out.copy_(product) if product is not None and fits else None


def _addmm_in_place(total: Tensor, left: Operand, right: Operand, **factors: float) -> Tensor | None:
    result = _addmm(total, left, right, **factors)
    return None if result is None else total.copy_(result)


RULES: dict[object, Callable[..., Operand | None]] = {
    aten.alias.default: lambda matrix: matrix,
    aten.detach.default: lambda matrix: matrix,
    aten.t.default: lambda matrix: matrix.t() if _rank(matrix) == 2 else None,
    aten.transpose.int: _transpose,
    aten.permute.default: _permute,
    aten.slice.Tensor: _slice,
    aten.select.int: _select,
    aten.expand.default: _expand,
    aten.view.default: _view,
    aten._reshape_alias.default: lambda matrix, shape, strides: _view(matrix, shape),
    aten._to_copy.default: _to_copy,
    aten.embedding.default: _embedding,
    aten.index_select.default: _index_select,
    aten.index.Tensor: _index,
    aten.mm.default: _mm,
    aten.mm.out: _mm_out,
    aten.addmm.default: _addmm,
    aten.addmm_.default: _addmm_in_place,
    aten.bmm.default: _bmm,
    aten._grouped_mm.default: _grouped_mm,
}
