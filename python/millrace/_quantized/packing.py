"""Makes codes, a few rows at a time, and keeps them in files. No page of a source stays resident."""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from .. import _native
from .._errors import invalid
from .._tensors import mapped
from .matrix import Encoding

_CHUNK_ELEMENTS = 1 << 22
_VECTOR = 16  # the kernels are slow for blocks that are no multiple of this


class CodeRows(NamedTuple):
    """The codes of a matrix. ``chunks`` are uint8 [some rows, bytes per row], and are made when read."""

    format: str
    chunks: Iterable[Tensor]


def codes_in_file(rows: CodeRows, shape: Sequence[int]) -> Tensor:
    """Returns the codes of a weight of this shape in a read-only mapping, of which nothing is resident yet.

    The chunks may come from several matrices, which are then joined or stacked.
    """
    stored = [*shape[:-1], Encoding(rows.format, shape[-1]).row_bytes]
    size = math.prod(stored)

    def checked() -> Iterator[Tensor]:
        total = 0
        for chunk in rows.chunks:
            total += chunk.numel()
            yield chunk.contiguous().view(-1)
        if total != size:
            raise invalid(f"{rows.format} {list(shape)} takes {size:,} bytes of codes, not {total:,}")

    if size < mapped.LEAST_BYTES:
        return torch.cat(list(checked())).view(stored)
    return mapped.read_only_bytes(checked(), stored)


def _row_ranges(rows: int, columns: int, *sources: Tensor) -> Iterator[tuple[int, int]]:
    """Yields the bounds of each chunk, and drops the pages that it has read of the sources."""
    step = max(1, _CHUNK_ELEMENTS // columns)
    for first in range(0, rows, step):
        yield first, min(rows, first + step)
        for each in sources:
            _native.release_pages(each)
        _native.return_freed_memory()  # or the chunks' temporaries would fragment the heap


def stored_chunks(codes: Tensor, columns: int, order: Tensor | None = None) -> Iterator[Tensor]:
    """Yields the rows of a matrix whose codes need no repacking. ``order`` has the index of each row."""
    for first, end in _row_ranges(len(codes), columns, codes):
        yield codes[first:end] if order is None else codes[order[first:end]]


def _blocks(scales: Tensor, codes: Tensor) -> Tensor:
    """Puts each float32 scale of [rows, blocks] before its codes of [rows, blocks, bytes]."""
    scales = scales.float().reshape(-1).view(torch.uint8).view(*codes.shape[:2], 4)
    return torch.cat([scales, codes], 2).flatten(1)


def quantized_rows(values: Tensor, format: str, dtype: torch.dtype | None = None) -> CodeRows:
    """Quantizes a matrix or a stack of matrices to ``"int8"`` or ``"nf4"``, after a cast to ``dtype``."""

    def chunks() -> Iterator[Tensor]:
        for matrix in values.reshape(-1, *values.shape[-2:]):
            for first, end in _row_ranges(len(matrix), matrix.shape[1], matrix):
                rows = matrix[first:end]
                if dtype is not None and dtype != rows.dtype:
                    rows = mapped.read(rows, dtype)
                yield _native.quantize_matrix(rows, format)

    return CodeRows(format, chunks())


def bnb_4bit_rows(
    packed: Tensor, absmax: Tensor, shape: Sequence[int], block_size: int, kind: str = "nf4"
) -> CodeRows:
    """Repacks bitsandbytes' NF4 or FP4, whose blocks run over the flattened matrix.

    ``absmax`` is not quantized. If rows end within blocks, the result has smaller blocks, which repeat
    their scale.
    """
    count, columns = math.prod(shape), shape[-1]
    packed, absmax = packed.reshape(-1).view(torch.uint8), absmax.reshape(-1)
    if block_size < 1 or (len(packed), len(absmax)) != (-(-count // 2), -(-count // block_size)):
        found = f"{len(packed):,} bytes and {len(absmax):,} scales"
        raise invalid(f"{found} are no {kind.upper()} matrix of {list(shape)} in blocks of {block_size}")
    if not absmax.is_floating_point():
        raise invalid(f"expected floating-point scales, found {absmax.dtype}")
    block = math.gcd(columns, block_size)
    block = 1 if block % 2 else block

    def chunks() -> Iterator[Tensor]:
        for first, end in _row_ranges(count // columns, columns, packed, absmax):
            starts = torch.arange(first * columns, end * columns, block, device="cpu")
            if block == 1:
                codes = packed[starts // 2] << (starts % 2 * 4).byte()
            else:
                codes = packed[first * columns // 2 : end * columns // 2]
            yield _blocks(absmax[starts // block_size], codes.view(end - first, columns // block, -1))

    return CodeRows(f"bnb_{kind}/{block}", chunks())


def bnb_int8_rows(values: Tensor, absmax: Tensor) -> CodeRows:
    """Repacks bitsandbytes' int8, which has the largest magnitude of each row."""
    rows, columns = values.shape
    padding = -columns % _VECTOR

    def chunks() -> Iterator[Tensor]:
        for first, end in _row_ranges(rows, columns, values):
            codes = torch.nn.functional.pad(values[first:end].view(torch.uint8), (0, padding))
            yield _blocks(absmax[first:end] * (1 / 127), codes.unsqueeze(1))

    return CodeRows(f"bnb_int8/{columns + padding}", chunks())


def fp8_rows(values: Tensor, scales: Tensor, tile: Sequence[int]) -> CodeRows:
    """Repacks a float8_e4m3fn matrix that has one factor for each tile. The last tiles may be partial."""
    if values.dtype != torch.float8_e4m3fn or values.dim() != 2 or len(tile) != 2 or min(tile) < 1:
        found = f"{values.dtype} {list(values.shape)} in tiles of {list(tile)}"
        raise invalid(f"expected a float8_e4m3fn matrix in tiles of rows and columns, found {found}")
    (rows, columns), (height, width) = values.shape, tile
    grid = [-(-rows // height), -(-columns // width)]
    fits = list(scales.shape) == grid or (scales.dim() < 2 and scales.numel() == math.prod(grid))
    if not fits or not scales.is_floating_point():
        found = f"{scales.dtype} {list(scales.shape)}"
        raise invalid(f"{[rows, columns]} in tiles of {list(tile)} needs {grid} scales, found {found}")
    block = width if grid[1] > 1 else -(-columns // _VECTOR) * _VECTOR

    def chunks() -> Iterator[Tensor]:
        factors = scales.float().reshape(grid)
        for first, end in _row_ranges(rows, columns, values):
            codes = torch.nn.functional.pad(values[first:end].view(torch.uint8), (0, -columns % block))
            own = factors[torch.arange(first, end, device="cpu") // height]
            yield _blocks(own, codes.view(end - first, -1, block))

    return CodeRows(f"fp8_e4m3/{block}", chunks())
