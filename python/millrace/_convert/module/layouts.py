"""How a tensor lies in memory, apart from its sizes. That decides the strides of what is computed from it."""

import functools
from collections.abc import Sequence
from typing import Any

from torch import Tensor

MemoryLayout = tuple[tuple[int, int], ...]
"""The dimensions from the innermost outwards, each with its spacing. It is empty for the default strides."""

EXPANDED, DENSE, WITH_GAPS = range(3)


def layout_of(tensor: Tensor) -> MemoryLayout:
    return _layout(tensor.shape, tensor.stride())


@functools.lru_cache(maxsize=1024)
def _layout(shape: Sequence[int], strides: Sequence[int]) -> MemoryLayout:
    layout, extent = [], 1
    for dim in sorted(range(len(shape)), key=lambda dim: (strides[dim], shape[dim] != 1, -dim)):
        size, stride = shape[dim], strides[dim]
        layout.append(
            (dim, EXPANDED if not stride else DENSE if size == 1 or stride == extent else WITH_GAPS)
        )
        extent = stride * size if stride and size != 1 else extent
    return () if layout == [(dim, DENSE) for dim in reversed(range(len(shape)))] else tuple(layout)


def strides_for(shape: Sequence[Any], layout: MemoryLayout) -> list[Any]:
    """Returns strides that have this layout. The sizes may be symbolic."""
    strides, extent = [0] * len(shape), 1
    for dim, spacing in layout:
        if spacing != EXPANDED:
            strides[dim] = 2 * extent if spacing == WITH_GAPS else extent
            extent = strides[dim] * shape[dim]
    return strides


def is_expanded(tensor: Tensor) -> bool:
    return any(size > 1 and not stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))


def without_overlap(layout: MemoryLayout) -> MemoryLayout:
    """Gives each expanded dimension memory of its own."""
    return tuple((dim, WITH_GAPS if spacing == EXPANDED else spacing) for dim, spacing in layout)


def with_strides(tensor: Tensor, strides: Sequence[int]) -> Tensor:
    """Returns a copy with these strides."""
    return tensor.new_empty_strided(tensor.shape, strides).copy_(tensor)
