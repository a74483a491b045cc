"""Where a conversion finds the values of a model's tensors: in the model, or in safetensors files."""

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TypeVar

import torch
from torch import Tensor

from ... import _native
from ..._errors import invalid
from ..._mapped import InFile, read
from ..ir.model_format import Manifest
from ..module import host, stand_ins, state
from . import meta_buffers, quantization, weight_names

_T = TypeVar("_T")


class Weights:
    """The source of a conversion's weights. This base class finds them in the model."""

    in_files = False

    def attached(self, model: torch.nn.Module) -> AbstractContextManager[None]:
        """Puts the model's tensors on the CPU for a while. Its matrices may be ``stand_ins``."""
        return contextlib.nullcontext()

    def sources(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns what a native model keeps for the attached model's tensors."""
        # Unlike detach(), `data` hides Millrace's own writes from the tensor's version counter.
        return {name: tensor.data for name, tensor in tensors.items()}

    def checking(self, work: Callable[[], _T]) -> _T:
        """Runs a check, in which each layer reuses the pages of the one before."""
        with host.cpu_by_default():
            return _native.call_with_pool(work)

    def with_formats(self, manifest: Manifest) -> Manifest:
        """Adds to a checked manifest which of its constants are quantized."""
        return manifest

    def portable(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor | InFile]:
        """Prepares a conversion's tensors for another process, which calls ``resolve``."""
        return dict(tensors)


class FileWeights(Weights):
    """Weights in files, for a model on the meta device. Matrices stay mapped; other tensors are read."""

    in_files = True

    def __init__(
        self, model: torch.nn.Module, path: str | os.PathLike[str], quantize: str | None = None
    ) -> None:
        self._quantize = quantize
        self._formats: dict[str, str] = {}  # the first conversion chooses them for all
        self.path = str(Path(path).absolute())
        tensors = state.named_tensors(model)
        if not any(tensor.is_meta for tensor in tensors.values()):
            raise invalid(
                "weights= is for a model on the meta device; build it under `with torch.device('meta')`, "
                'or use train={"init_weights": ...}'
            )
        self._stored = _native.map_weights(self.path)
        self._values = meta_buffers.recompute(model)
        self._keys: dict[str, str] = {}  # of the mapped tensors
        names = {id(tensor): name for name, tensor in tensors.items()}
        entries = model.state_dict(keep_vars=True)
        for entry, key in weight_names.match(model, self._stored, self.path).items():
            tensor = entries[entry]
            if isinstance(tensor, torch.nn.Parameter) and tensor.dim() > 1 and tensor.numel():
                self._keys[names[id(tensor)]] = key
            else:
                self._values[names[id(tensor)]] = read(self._stored[key], tensor.dtype)

    @contextlib.contextmanager
    def attached(self, model: torch.nn.Module) -> Iterator[None]:
        tensors = state.named_tensors(model)
        blank = {
            n: stand_ins.for_mapped(self._stored[key], tensors[n].dtype) for n, key in self._keys.items()
        }
        try:
            with state.substituted(model, self._values | blank):
                yield
        finally:
            stand_ins.release_files()

    def sources(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return {n: self._stored[self._keys[n]] if n in self._keys else t.data for n, t in tensors.items()}

    def checking(self, work: Callable[[], _T]) -> _T:
        """Keeps no freed pages, because the model may not fit into memory."""
        with host.cpu_by_default():
            return work()

    def with_formats(self, manifest: Manifest) -> Manifest:
        if self._quantize is None:
            return manifest
        self._formats = self._formats or quantization.choose_formats(manifest, self._keys, self._quantize)
        return quantization.with_formats(manifest, self._formats)

    def portable(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor | InFile]:
        return {
            name: InFile(self.path, self._keys[name]) if name in self._keys else tensor
            for name, tensor in tensors.items()
        }

    def read_all(self, model: torch.nn.Module) -> dict[str, Tensor]:
        """Reads a copy of every value that the model lacks, by name."""
        tensors = state.named_tensors(model)
        mapped = {name: self._stored[key] for name, key in self._keys.items()}
        return {name: read(value, tensors[name].dtype) for name, value in (self._values | mapped).items()}


def open_weights(
    model: torch.nn.Module, path: str | os.PathLike[str] | None, quantize: str | None = None
) -> Weights:
    if quantize is not None and quantize not in quantization.FORMATS:
        raise invalid(f'expected "int8", "nf4" or None, found {quantize!r}', "quantize")
    if quantize is not None and path is None:
        raise invalid(
            "this saves no memory while the model holds its weights; build the model on the meta device, "
            "and pass its safetensors files as weights=",
            "quantize",
        )
    if path is None or not isinstance(model, torch.nn.Module):
        return Weights()
    if not isinstance(path, str | os.PathLike):
        raise invalid(f"weights must be the path of a file or folder, not a {type(path).__name__}")
    return FileWeights(model, path, quantize)
