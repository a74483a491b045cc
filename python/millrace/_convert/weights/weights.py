"""Where a conversion finds the values of a model's tensors: in the model, or in safetensors files."""

import contextlib
import ctypes
import math
import os
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ... import _native, _torch
from ..._errors import invalid
from ..._mapped import InFile, read
from ..ir import half
from ..ir.graph import aten
from ..ir.model_format import Manifest
from ..module import state
from . import meta_buffers, quantization, weight_names

_SUMMARY_ELEMENTS = 8191  # a prime, so that the rows and columns of a matrix spread over all sums
_BLOCK_ELEMENTS = 1 << 20
_trim_heap = getattr(ctypes.CDLL(None), "malloc_trim", lambda pad: 0)


class Weights:
    """The source of a conversion's weights. This base class finds them in the model."""

    in_files = False

    def attached(self, model: torch.nn.Module) -> AbstractContextManager[None]:
        """Puts the model's tensors on the CPU for a while. Their values are valid only under ``loading``."""
        return contextlib.nullcontext()

    def loading(self) -> AbstractContextManager[object]:
        """Lets operators read the values of the attached model's tensors."""
        return contextlib.nullcontext()

    def load(self, tensor: Tensor) -> Tensor:
        """Returns the values of an attached tensor, or of a view of one."""
        return tensor

    def widened(self, tensor: Tensor) -> Tensor:
        """Returns an attached tensor with the same values, in float32 if this one has 16 bits."""
        return tensor.detach().to(half.widened(tensor.dtype))

    def release(self) -> None:
        """Frees what has been loaded."""

    def source(self, name: str, tensor: Tensor) -> Tensor:
        """Returns what the native model keeps for an attached tensor."""
        # Unlike detach(), `data` hides Millrace's own writes from the tensor's version counter.
        return tensor.data

    def summary(self, gradient: Tensor) -> Tensor:
        """Returns what the check keeps of a gradient, which is a linear function of it."""
        return gradient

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
        self._placeholders: dict[int, tuple[Tensor, Tensor]] = {}  # with their mapped tensors, by address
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
        blank = {name: _untouched_like(tensors[name]) for name in self._keys}
        self._placeholders = {t.data_ptr(): (t, self._stored[self._keys[name]]) for name, t in blank.items()}
        try:
            with state.substituted(model, self._values | blank):
                yield
        finally:
            self._placeholders = {}
            self.release()

    def loading(self) -> AbstractContextManager[object]:
        return _LoadOperands(self)

    def is_placeholder(self, tensor: object) -> bool:
        if not isinstance(tensor, Tensor) or tensor.layout != torch.strided:
            return False
        return tensor.untyped_storage().data_ptr() in self._placeholders

    def stored_view(self, tensor: Tensor) -> Tensor:
        """Loads a placeholder like ``load``, but in the file's dtype."""
        placeholder, stored = self._placeholders[tensor.untyped_storage().data_ptr()]
        if tensor.dtype != placeholder.dtype:
            return self.load(tensor)
        with _torch.disable_current_modes():
            whole = _native.as_operand(stored, stored)
            return whole.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())

    def load(self, tensor: Tensor) -> Tensor:
        if not self.is_placeholder(tensor):
            return tensor
        placeholder, stored = self._placeholders[tensor.untyped_storage().data_ptr()]
        with _torch.disable_current_modes():
            whole = _native.as_operand(stored, placeholder).view(tensor.dtype)
            return whole.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())

    def widened(self, tensor: Tensor) -> Tensor:
        if not self.is_placeholder(tensor):
            return super().widened(tensor)
        wide = _untouched_like(torch.empty(tensor.shape, dtype=half.widened(tensor.dtype), device="meta"))
        self._placeholders[wide.data_ptr()] = (wide, self._placeholders[tensor.data_ptr()][1])
        return wide

    def release(self) -> None:
        _native.release_mapped_memory()
        _trim_heap(0)  # small results between freed gradients keep glibc from reusing their memory

    def source(self, name: str, tensor: Tensor) -> Tensor:
        return self._stored[self._keys[name]] if name in self._keys else tensor.data

    def summary(self, gradient: Tensor) -> Tensor:
        """Sums a gradient's elements with random signs, scaled to the size of one element."""
        rows, rest = divmod(gradient.numel(), _SUMMARY_ELEMENTS)
        if rows == 0:
            return gradient
        with _torch.disable_current_modes():
            signs = torch.randint(2, (rows,), generator=torch.Generator().manual_seed(0)) * 2 - 1
            body, tail = gradient.reshape(-1).split_with_sizes([rows * _SUMMARY_ELEMENTS, rest])
            sums = signs.to(gradient.dtype) @ body.view(rows, -1)
            sums[:rest] += tail
            return sums / math.sqrt(rows)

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


class _LoadOperands(_torch.DispatchMode):
    """Loads one operator's weights at a time, also in the backward pass, as autograd saves placeholders."""

    def __init__(self, weights: FileWeights) -> None:
        super().__init__()
        self._weights = weights

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        weights, kwargs = self._weights, kwargs or {}
        if getattr(func, "is_view", True) or not any(
            map(weights.is_placeholder, _torch.tree_leaves((args, kwargs)))
        ):
            return func(*args, **kwargs)

        def operand(tensor: Tensor) -> Tensor:  # mapped memory is read-only
            return weights.load(tensor).clone() if _torch.schema(func).is_mutable else weights.load(tensor)

        try:
            # These two never convert a whole matrix, which can take gigabytes.
            if func is aten.embedding.default and not weights.is_placeholder(args[1]):
                return func(weights.stored_view(args[0]), *args[1:], **kwargs).to(args[0].dtype)
            if func is aten.mm.default and not weights.is_placeholder(args[0]) and args[1].numel():
                left, right = args
                blocks = torch.split(weights.stored_view(right), max(_BLOCK_ELEMENTS // len(right), 64), 1)
                return torch.cat([func(left, block.to(right.dtype)) for block in blocks], 1)
            args, kwargs = _torch.tree_map_only(weights.is_placeholder, operand, (args, kwargs))
            return func(*args, **kwargs)
        finally:
            weights.release()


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


def _untouched_like(tensor: Tensor) -> Tensor:
    """Allocates address space but no memory, even in deterministic mode, where ``torch.empty`` fills."""
    storage = torch.UntypedStorage(tensor.numel() * tensor.element_size(), device="cpu")  # type: ignore[no-untyped-call]
    return torch.empty(0, dtype=tensor.dtype, device="cpu").set_(storage).view(tensor.shape).detach()
