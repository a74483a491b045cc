"""The model's tensors that a run does not change. Checkpoints omit them, but record what they were.

Those of the state dict have a checksum, and are restored from the run's model folder. The others, such as a
table of positions, may have been computed with other rounding, so some of their values are compared.
"""

import contextlib
import zlib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, TypedDict

import torch
from torch import Tensor

from ... import _native
from ..._convert import Conversion
from ..._convert.module.state import named_tensors
from ..._errors import Error, invalid
from ..._quantized import QuantizedTensor, codes_of, encoding_of
from .initial_weights import has_memory
from .writes import byte_blocks

_SAMPLES = 64


class SavedConstants(TypedDict, total=False):
    checksums: dict[str, int]  # by `_key`
    samples: dict[str, tuple[list[int], Tensor]]  # the shape, and some values


class Constants:
    def __init__(self, model: torch.nn.Module) -> None:
        self._model = model
        self._stored: dict[str, Tensor] = {}  # those of the state dict
        self._in_files: set[str] = set()
        self._checksums: dict[str, int] = {}
        self._samples: dict[str, tuple[list[int], Tensor]] | None = None  # of the others, at the start

    def attach(self, training: Conversion | None) -> None:
        """Finds them. ``training`` is None if Python calls the model."""
        tensors, sources = named_tensors(self._model), training.tensors if training else {}
        in_state = set(map(id, self._model.state_dict(keep_vars=True).values()))
        stored = {name: each for name, each in tensors.items() if id(each) in in_state}
        self._in_files = {name for name, each in stored.items() if each.is_meta and name in sources}
        self._stored = {name: each for name, each in stored.items() if has_memory(each) or encoding_of(each)}
        self._stored |= {name: sources[name] for name in self._in_files}
        self._checksums = {}
        if self._samples is None:
            others = {name: each for name, each in self._others().items() if id(each) not in in_state}
            self._samples = {
                name: _sample(each)
                for name, each in others.items()
                if training is None or name in sources or _is_captured(each, training)
            }

    def record(self, changed: Collection[str]) -> SavedConstants:
        """Describes them, except the ``changed`` ones, which the checkpoint holds."""
        unchanged = {_key(name, each): each for name, each in self._stored.items() if name not in changed}
        for key in unchanged.keys() - self._checksums.keys():
            self._checksums[key] = _crc(unchanged[key])
        others = self._others() if self._samples else {}
        samples = {
            name: sample
            for name, sample in (self._samples or {}).items()
            if name in others and name not in changed and _is_close(sample, _sample(others[name]))
        }
        return {"checksums": {key: self._checksums[key] for key in unchanged}, "samples": samples}

    def check(self, saved: SavedConstants) -> None:
        """Raises if one that ``restore_constants`` does not cover differs from the checkpoint's."""
        for name in sorted(self._in_files & saved.get("checksums", {}).keys()):
            self._checksums[name] = _crc(self._stored[name])
            if self._checksums[name] != saved["checksums"][name]:
                raise _differs(name, "pass the weights from which that run started")
        for name, sample in saved.get("samples", {}).items():
            own = (self._samples or {}).get(name)
            if own is not None and own[0] == sample[0] and not _is_close(sample, own):
                advice = "it is not in the state dict, so create it as that run did, with the same seed"
                raise _differs(name, advice)

    def _others(self) -> dict[str, Tensor]:
        """Returns the buffers, and the tensors that are plain attributes."""
        attributes = {
            f"{path}.{key}".lstrip("."): value
            for path, module in self._model.named_modules()
            for key, value in vars(module).items()
            if isinstance(value, Tensor)
        }
        found = dict(self._model.named_buffers()) | attributes
        return {name: each for name, each in found.items() if has_memory(each) and each.numel()}


def restore_constants(model: torch.nn.Module, saved: SavedConstants, checkpoint: Path) -> None:
    """Gives the model the values with which the checkpoint was made. Raises if one cannot be found."""
    checksums, in_folder = saved.get("checksums", {}), None
    for name, tensor in named_tensors(model).items():
        wanted, is_lazy = checksums.get(_key(name, tensor)), torch.nn.parameter.is_lazy(tensor)
        if wanted is None or tensor.is_meta or (not is_lazy and _crc(tensor) == wanted):
            continue
        in_folder = _model_folder(checkpoint) if in_folder is None else in_folder
        value = in_folder.get(name)
        if value is None or isinstance(tensor, QuantizedTensor) or _crc(value) != wanted:
            raise _differs(name, "give the model the values that it had in that run")
        if not is_lazy and value.shape != tensor.shape:
            raise _differs(name, f"its shape was {list(value.shape)}")
        copy_weight(tensor, value)


def copy_weight(weight: Any, value: Tensor) -> None:
    """Overwrites a model's tensor, which may be lazy."""
    if torch.nn.parameter.is_lazy(weight):
        weight.materialize(value.shape)
    with torch.no_grad():
        weight.copy_(value)


def _model_folder(checkpoint: Path) -> Mapping[str, Tensor]:
    for run_dir in checkpoint.resolve().parents[1:3]:  # the best checkpoint is one level deeper
        with contextlib.suppress(Error):
            return _native.map_weights(str(run_dir / "model" / "weights.safetensors"))
    return {}


def _differs(name: str, advice: str) -> Error:
    return invalid(f"model.{name} differs from the one with which the checkpoint was trained; {advice}")


def _key(name: str, tensor: Tensor) -> str:
    """Keeps the formats of a quantized weight apart, which the workers compare themselves."""
    return f"{name}/{encoding.format}" if (encoding := encoding_of(tensor)) else name


def _crc(tensor: Tensor) -> int:
    """Unlike ``writes.checksum``, it is the same in every release."""
    crc = 0
    for block in byte_blocks(codes_of(tensor), idle=_native.is_mapped(codes_of(tensor))):
        crc = zlib.crc32(block.numpy().data, crc)
    return crc


def _sample(tensor: Tensor) -> tuple[list[int], Tensor]:
    generator = torch.Generator().manual_seed(0)  # a fixed stride could meet only one column
    places = torch.randint(tensor.numel(), (_SAMPLES,), generator=generator, device="cpu")
    flat = tensor.detach().flatten()
    return list(tensor.shape), (flat if len(flat) <= _SAMPLES else flat[places]).to("cpu", copy=True)


def _is_close(one: tuple[list[int], Tensor], other: tuple[list[int], Tensor]) -> bool:
    """Whether they agree in half of the digits of the coarser dtype."""
    dtypes = [each.dtype for _, each in (one, other) if each.is_floating_point() or each.is_complex()]
    tolerance = max((torch.finfo(each).eps ** 0.5 for each in dtypes), default=0.0)
    first, second = (each.to(torch.complex128) for _, each in (one, other))
    scale = float(first.abs().nan_to_num(0, 0).max())
    return one[0] == other[0] and torch.allclose(first, second, 0, tolerance * scale, equal_nan=True)


def _is_captured(tensor: Tensor, training: Conversion) -> bool:
    """Whether the graphs read this attribute. A hook may instead compute it anew in each call."""
    captured = (each for name, each in training.tensors.items() if name.startswith("constant."))
    return any(each.shape == tensor.shape and _is_close(_sample(each), _sample(tensor)) for each in captured)
