"""Codes with their description. millrace/model/quantized_matrix.h is the native side."""

import weakref
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .. import _native
from .._errors import Error
from .._tensors.indirect import IndirectTensor

DTYPES = (torch.bfloat16, torch.float16, torch.float32, torch.float64)

_millrace: Any = torch.ops.millrace


class Encoding(NamedTuple):
    """How rows of codes become rows of ``columns`` values, which are rounded to ``roundings`` in turn."""

    format: str
    columns: int
    dtype: torch.dtype = torch.float32
    roundings: tuple[torch.dtype, ...] = ()

    @property
    def row_bytes(self) -> int:
        return _native.quantized_row_bytes(self.format, self.columns)

    @property
    def arguments(self) -> tuple[object, ...]:
        """What the native operators take after the codes."""
        return self.format, self.columns, *(*self.roundings, None, None)[:2]

    def to(self, dtype: torch.dtype) -> "Encoding":
        """Returns the encoding of a cast. Values that were rounded to both 16-bit dtypes fit both."""
        rounds = dtype.itemsize == 2 and dtype not in self.roundings
        return self._replace(dtype=dtype, roundings=self.roundings + (dtype,) * rounds)


def read_only(writer: str) -> Error:
    return Error(
        f"{writer} cannot write into a quantized weight, or a view or cast of one; to merge "
        "adapters or change weights, call millrace.dequantize(model) first, or write into weight.clone()",
        code="unsupported",
    )


class Loan(NamedTuple):
    """Decoded values whose address other code has been given, and their checksum at that time."""

    values: Tensor
    checksum: int

    @classmethod
    def of(cls, values: Tensor) -> "Loan":
        checksum = _native.hash_contents(values)
        _native.release_pages(values)
        return cls(values, checksum)


@dataclass(eq=False)
class Matrix:
    """A matrix or a stack of matrices. ``codes`` are uint8 [..., rows, bytes per row], and never change."""

    codes: Tensor
    encoding: Encoding
    transposed: bool = False  # in the last two dimensions
    decoded_copy: "weakref.ref[torch.UntypedStorage] | None" = field(default=None, init=False)
    loan: Loan | None = field(default=None, init=False)

    def end_loan(self) -> None:
        """Raises if the lent values were written, because the codes cannot follow."""
        loan, self.loan = self.loan, None
        if loan is not None and Loan.of(loan.values).checksum != loan.checksum:
            self.decoded_copy = None
            raise read_only("code that takes data_ptr(), untyped_storage() or DLPack")

    def on_meta(self) -> Tensor:
        """Returns a tensor with the shape, strides and dtype that ``decode`` gives."""
        shape = (*self.codes.shape[:-1], self.encoding.columns)
        values = torch.empty(shape, dtype=self.encoding.dtype, device="meta")
        return values.mT if self.transposed else values

    def decode(self) -> Tensor:
        values: Tensor = _millrace.dequantize(self.codes, *self.encoding.arguments, self.encoding.dtype)
        return values.mT if self.transposed else values

    def multiply(self, left: Tensor, addend: Tensor | None = None, offsets: Tensor | None = None) -> Tensor:
        """Returns ``left @ self + addend``, or the grouped product that ``offsets`` divide."""
        arguments = (*self.encoding.arguments, self.transposed, left, addend, offsets)
        return _millrace.quantized_mm(self.codes, *arguments)  # type: ignore[no-any-return]

    def t(self) -> "Matrix":
        return replace(self, transposed=not self.transposed)

    def with_codes(self, codes: Tensor) -> "Matrix":
        return replace(self, codes=codes)

    def in_this_process(self) -> "Matrix":
        """Returns it with plain codes, also if a worker holds them."""
        return self.with_codes(self.codes.local_tensor()) if isinstance(self.codes, IndirectTensor) else self


def _dequantize(codes: Tensor, format: str, columns: int, *dtypes: torch.dtype | None) -> Tensor:
    return codes.new_empty((*codes.shape[:-1], columns), dtype=dtypes[-1])


def _quantized_mm(
    codes: Tensor,
    format: str,
    columns: int,
    rounding: torch.dtype | None,
    second_rounding: torch.dtype | None,
    transposed: bool,
    left: Tensor,
    addend: Tensor | None = None,
    offs: Tensor | None = None,
) -> Tensor:
    depth, width = (columns, codes.shape[-2]) if transposed else (codes.shape[-2], columns)
    if left.shape[-1] != depth:
        raise RuntimeError(f"mat1 and mat2 shapes cannot be multiplied ({left.shape} and {depth}x{width})")
    return left.new_empty((*left.shape[:-1], width))


torch.library.register_fake("millrace::dequantize", _dequantize)
torch.library.register_fake("millrace::quantized_mm", _quantized_mm)
