"""The conversions that a trainer has made for one purpose, and which of them accepts a batch."""

import contextlib
import functools
import json
import zlib
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from ..._convert import Conversion
from ..._convert.conversion_cache import ConversionCache
from ..._convert.padding import PaddingCheck
from ..._errors import Error, invalid
from .model_changes import changed_value

Shapes = Sequence[Sequence[int]]


def _outline(part: object) -> object:
    """Returns the structure of a batch without its tensors and integers."""
    if isinstance(part, Mapping):
        return {key: _outline(part[key]) for key in sorted(part, key=str)}
    if isinstance(part, list | tuple):
        return list(map(_outline, part))
    return ... if isinstance(part, Tensor) or type(part) is int else part


class GraphVariant:
    """A conversion, and the shapes of the batch that it was made for."""

    def __init__(self, conversion: Conversion, batch: object) -> None:
        self.conversion = conversion
        self.shapes: Shapes = [tuple(tensor.shape) for tensor in conversion.flatten(batch)]
        outline = _outline(batch), conversion.fixed_integers
        self.structure = f"{zlib.crc32(repr(outline).encode()):08x}"
        self.padding = PaddingCheck(conversion)

    @functools.cached_property
    def manifest_text(self) -> str:
        return json.dumps(self.conversion.manifest)

    def flatten(self, batch: object) -> list[Tensor]:
        """Raises if the batch has another structure."""
        tensors = self.conversion.flatten(batch)
        if any(tensor.is_meta or tensor.layout != torch.strided for tensor in tensors):
            raise invalid("a batch must hold dense tensors on the CPU or a GPU")
        return tensors

    def tensors(self, batch: object) -> list[Tensor]:
        """Raises if a guard on the batch's structure, dtypes or sizes fails."""
        tensors = self.flatten(batch)
        for name, dim, size, shape in self.other_fixed_sizes([tensor.shape for tensor in tensors]):
            raise invalid(
                f"input `{name}`: expected size {size} in dimension {dim}, as in earlier batches, "
                f"found {shape}"
            )
        self.conversion.native.check(tensors)
        return tensors

    def other_fixed_sizes(self, shapes: Shapes) -> list[tuple[str, int, int, list[int]]]:
        """Lists the fixed sizes that ``shapes`` violate: the input, dimension, size and found shape."""
        return [
            (entry["name"], dim, size, list(shape))
            for entry, shape in zip(self.conversion.manifest["inputs"], shapes, strict=False)
            if len(entry["shape"]) == len(shape)
            for dim, size in enumerate(entry["shape"])
            if isinstance(size, int) and size != shape[dim]
        ]


class Variants(ConversionCache[GraphVariant]):
    current: GraphVariant | None = None  # the one that the workers have

    def clear(self) -> None:
        self.current = None
        super().clear()

    def find(self, batch: object) -> GraphVariant | Error | None:
        """Returns a variant that accepts the batch, or else the objection of the most recent one."""
        objection = None
        for variant in self:
            try:
                variant.tensors(batch)
            except Error as error:
                objection = objection or error
                continue
            if not changed_value(variant.conversion):
                self.use(variant)
                return variant
            self.drop(variant)
        return objection

    def earlier_shapes(self, batch: object) -> Shapes:
        """Returns the shapes of the least recently used variant with the batch's structure."""
        for variant in reversed(list(self)):
            with contextlib.suppress(Error):
                variant.conversion.flatten(batch)
                return variant.shapes
        return ()

    def count(self, variant: GraphVariant, cause: str, earlier: Shapes) -> None:
        """Notes a conversion for a new kind of batch."""
        self.count_conversion(cause)
        if any(size > 1 for _, _, size, _ in variant.other_fixed_sizes(earlier)):
            layers = variant.conversion.manifest["layers"]
            self.count_fixed_size(sum(len(layer["forward"]["nodes"]) for layer in layers))
