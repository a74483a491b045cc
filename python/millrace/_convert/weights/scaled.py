"""Reads the formats that store a weight as codes and scales under several keys: NF4 and block-scaled FP8."""

import abc
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from ..._errors import Error
from ..._quantized import packing
from .stored import Codes, QuantizedInFile, RawTensor, StoredTensor, matrices_of, reader_package

_NF4_STATE, _FP4_STATE = ".quant_state.bitsandbytes__nf4", ".quant_state.bitsandbytes__fp4"
_NF4_PARTS = (_NF4_STATE, ".absmax", ".quant_map", ".nested_absmax", ".nested_quant_map")
_FP8_SCALES = "_scale_inv"
_OTHER_FP8_SCALES = ("scale", "qscale_weight")  # in place of a key's "weight"


def _mismatch(tensor: StoredTensor, reason: str) -> Error:
    message = f"cannot decode '{tensor.keys[0]}': {reason}; download or save the weights again"
    return Error(message, code="bad-file", file=tensor.file)


class _Scaled(QuantizedInFile):
    @abc.abstractmethod
    def _repack(self) -> list[packing.CodeRows]:
        """Returns the rows of each matrix. Raises if the codes and the scales do not fit together."""

    def codes(self) -> Codes:
        try:
            matrices = self._repack()
        except Error as error:
            raise _mismatch(self, error.message) from error
        return Codes(matrices[0].format, self.dtype, [each.chunks for each in matrices])


class Nf4(_Scaled):
    """A matrix from bitsandbytes. ``parts`` are the tensors of its ``QuantState``."""

    def __init__(self, packed: RawTensor, parts: Sequence[RawTensor]) -> None:
        self._library = reader_package("bitsandbytes.functional", packed.file)
        tensors = {each.keys[0]: each.values for each in parts}
        try:
            state = self._library.QuantState.from_dict(tensors, torch.device("cpu"))
            rows, columns = state.shape
        except Exception as error:
            raise _mismatch(packed, f"its quantization state is incomplete or damaged ({error!r})") from error
        keys = [key for each in (packed, *parts) for key in each.keys]
        super().__init__(packed.file, keys, (rows, columns), state.dtype)
        self._packed, self._parts = packed, parts

    def _repack(self) -> list[packing.CodeRows]:
        copies = {each.keys[0]: each.read(each.dtype) for each in self._parts}  # aligned, and soon freed
        state = self._library.QuantState.from_dict(copies, torch.device("cpu"))
        return [rows_of_4bit(self._packed.values, state)]


def rows_of_4bit(packed: Tensor, state: Any) -> packing.CodeRows:
    """Repacks a matrix of bitsandbytes. It and its ``QuantState`` are on the CPU."""
    absmax = state.absmax
    if state.nested:
        inner = state.state2
        found = absmax.dtype, inner.absmax.numel(), inner.code.numel()
        if inner.blocksize < 1 or found != (torch.uint8, -(-absmax.numel() // inner.blocksize), 256):
            raise Error("its scales do not fit their own scales")  # bitsandbytes would read past them
        absmax = sys.modules["bitsandbytes.functional"].dequantize_blockwise(absmax, inner) + state.offset
    return packing.bnb_4bit_rows(packed, absmax, state.shape, state.blocksize, state.quant_type)


class Transposed(StoredTensor):
    """A matrix that is stored as its transpose."""

    def __init__(self, stored: StoredTensor) -> None:
        super().__init__(stored.file, stored.keys, stored.shape[::-1], stored.dtype)
        self._stored = stored

    def copy_to(self, destination: Tensor) -> None:
        self._stored.copy_to(destination.T)


class _Fp8(_Scaled):
    """A matrix or a stack of matrices, with one factor for each tile."""

    def __init__(self, values: RawTensor, scales: RawTensor, tile: Sequence[int]) -> None:
        super().__init__(values.file, values.keys + scales.keys, values.shape, torch.float32)
        if len(values.shape) < 2 or not values.shape.numel() or values.shape[:-2] != scales.shape[:-2]:
            raise _mismatch(self, f"{list(values.shape)} does not fit the scales {list(scales.shape)}")
        self._values, self._scales, self._tile = values, scales, tile

    def _repack(self) -> list[packing.CodeRows]:
        factors = self._scales.read(self._scales.dtype)
        if factors.dtype == torch.uint8:  # exponents, as with scale_fmt="ue8m0"
            factors = factors.view(torch.float8_e8m0fnu)
        pairs = matrices_of(self._values.values), matrices_of(factors)
        return [packing.fp8_rows(values, scales, self._tile) for values, scales in zip(*pairs, strict=True)]


def _with_the_rest(weights: dict[str, StoredTensor], raw: Mapping[str, RawTensor]) -> dict[str, StoredTensor]:
    used = {key for each in weights.values() for key in each.keys}
    return weights | {key: each for key, each in raw.items() if key not in used}


def nf4_weights(raw: Mapping[str, RawTensor]) -> dict[str, StoredTensor]:
    """Joins the tensors of each weight that bitsandbytes has quantized. Others stay as they are."""
    weights: dict[str, StoredTensor] = {}
    for key, each in raw.items():
        name = next((key.removesuffix(suffix) for suffix in _NF4_PARTS if key.endswith(suffix)), None)
        if name is None or name in weights:
            continue
        if name + _FP4_STATE in raw:
            raise _mismatch(raw[name + _FP4_STATE], "it is bitsandbytes FP4, but config.json states NF4")
        if lacking := [other for other in (name, name + _NF4_STATE) if other not in raw]:
            raise _mismatch(raw.get(name, each), f"the files lack '{lacking[0]}'")
        weights[name] = Nf4(raw[name], [raw[name + suffix] for suffix in _NF4_PARTS if name + suffix in raw])
    return _with_the_rest(weights, raw)


def fp8_weights(raw: Mapping[str, RawTensor], tile: Sequence[int]) -> dict[str, StoredTensor]:
    """Joins each FP8 weight with its scales. Activations are not quantized, so their scales go unused."""
    weights: dict[str, StoredTensor] = {}
    for key, each in raw.items():
        names = [key + _FP8_SCALES]
        if each.dtype.itemsize == 1 and key.endswith(".weight"):
            names += [key.removesuffix("weight") + name for name in _OTHER_FP8_SCALES]
        scales = next((raw[name] for name in names if name in raw), None)
        if scales is not None and each.dtype in (torch.int8, torch.uint8):
            message = f"'{key}' is packed FP4, which Millrace cannot read; use files in FP8, NF4 or GGUF"
            raise Error(message, code="unsupported", file=each.file)
        if scales is not None:
            weights[key] = _Fp8(each, scales, tile)
        elif each.dtype == torch.float8_e4m3fn:
            raise _mismatch(each, f"the files lack '{key}{_FP8_SCALES}'")
        elif key.endswith(_FP8_SCALES) and key.removesuffix(_FP8_SCALES) not in raw:
            raise _mismatch(each, f"the files lack '{key.removesuffix(_FP8_SCALES)}'")
    return _with_the_rest(weights, raw)
