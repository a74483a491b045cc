"""Where a conversion finds the values of a model's tensors: in the model, or in safetensors files."""

import contextlib
import functools
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from ... import _native, _torch
from ..._errors import Error, invalid, warn
from ..._quantized import codes_of
from ..._tensors.mapped import Portable, SharedBytes, read
from ..ir.model_format import Manifest
from ..module import host, stand_ins, state
from . import converters, formats, meta_buffers, quantization, unread, weight_names
from .stored import ConvertedFile, InSafetensors, StoredTensor
from .weight_names import listed

_T = TypeVar("_T")
_NEW_VALUES = (
    'give a new module real values before you create the optimizer, with module.to_empty(device="cpu") and '
    "module.reset_parameters()"
)


class Weights:
    """The source of a conversion's weights. This base class finds them in the model.

    ``path`` names the files that they came from, and ``rules`` are those of Transformers that converted them.
    """

    in_files = False
    path: str | None = None
    rules: converters.Rules | None = None

    def _match(self, model: torch.nn.Module, path: str | os.PathLike[str]) -> weight_names.Match:
        self.path = formats.local_path(
            path, may_download=any(map(weight_names.is_pretrained, model.modules()))
        )
        found = _match_files(model, self.path)
        self.rules = found.rules
        return found

    def attached(self, model: torch.nn.Module) -> AbstractContextManager[None]:
        """Puts the model's tensors on the CPU for a while. Its matrices may be ``stand_ins``."""
        return contextlib.nullcontext()

    def sources(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns what a native model keeps for the attached model's tensors."""
        # Unlike detach(), `data` hides Millrace's own writes from the tensor's version counter.
        return {name: codes_of(tensor).data for name, tensor in tensors.items()}

    def checking(self, work: Callable[[], _T]) -> _T:
        """Runs a check, in which each layer reuses the pages of the one before."""
        with host.cpu_by_default():
            return _native.call_with_pool(work)

    def with_formats(self, manifest: Manifest) -> Manifest:
        """Adds to a checked manifest which of its constants are quantized."""
        return manifest

    def portable(self, tensors: Mapping[str, Tensor]) -> dict[str, Portable]:
        """Prepares a conversion's tensors for a worker process, which maps the files."""
        codes = {
            n: each for n, each in tensors.items() if each.dtype == torch.uint8 and _native.is_mapped(each)
        }
        return {**tensors, **self._shared_codes.addresses(codes)}

    @functools.cached_property
    def _shared_codes(self) -> SharedBytes:
        return SharedBytes()


class InitialWeights(Weights):
    """Files that overwrite the values of a model's tensors. Those that do not fit keep their own."""

    def __init__(self, model: torch.nn.Module, path: str) -> None:
        found, adapters = self._match(model, path), weight_names.adapter_names(model)
        self._pairs: list[tuple[Any, StoredTensor]] = []
        kept, loaded = dict[str, str](), list[str]()
        for tensor, keys in weight_names.tied_keys(model):
            source = next((found.sources[key] for key in keys if key in found.sources), None)
            if source is None or not (is_lazy(tensor) or source.shape == tensor.shape):
                kept[keys[0]] = "not in the file" if source is None else "another shape"
            else:
                weight_names.check_dtype(keys[0], tensor, source)
                self._pairs.append((tensor, source))
                loaded.append(keys[0])
        if not loaded:
            others = listed(found.unused) or "no others"
            needs = f"{type(model).__name__}, which needs {listed(list(kept))}"
            message = f"no tensor fits {needs}; the file has {others}"
            raise Error(message, code="bad-file", file=self.path, key="train.init_weights")
        self.loaded_keys = loaded  # of the model's state dict
        # Files with only the base, or only its adapters, are complete.
        parts = {weight_names.is_adapter_key(key, adapters) for key in loaded}
        lacking = [
            f"{key} ({why})"
            for key, why in kept.items()
            if weight_names.is_adapter_key(key, adapters) in parts
        ]
        self.report = f"{len(loaded)} of {len(loaded) + len(kept)} tensors start from {path}"
        if lacking or found.unused:
            new = f"; newly initialized: {listed(lacking, quote='')}" if lacking else ""
            ignored = f"; ignored in the file: {listed(found.unused, quote='')}" if found.unused else ""
            warn(f"init_weights: {self.report}{new}{ignored}")

    def load(self) -> None:
        """Writes the values into the model, one tensor at a time."""
        while self._pairs:
            tensor, source = self._pairs.pop()
            if is_lazy(tensor):
                tensor.materialize(source.shape)
            source.copy_to(tensor.detach())


class FileWeights(Weights):
    """Weights in files, for a model on the meta device. Matrices stay mapped; other tensors are read.

    Matrices that Transformers would stack, split or permute are mapped from a temporary file.
    """

    in_files = True

    def __init__(
        self, model: torch.nn.Module, path: str | os.PathLike[str], quantize: str | None = None
    ) -> None:
        self._quantize = quantize
        self._formats: dict[str, str] = {}  # the first conversion chooses them for all
        tensors = state.named_tensors(model)
        if not any(tensor.is_meta for tensor in tensors.values()):
            raise invalid(
                "weights= is for a model on the meta device; build it under `with torch.device('meta')`, "
                'or use train={"init_weights": ...}'
            )
        needed = _needed_sources(model, self._match(model, path), self.path)
        self._values = meta_buffers.recompute(model)
        self._matrices: dict[str, StoredTensor] = {}
        names = {id(tensor): name for name, tensor in tensors.items()}
        for tensor, source in needed:
            if isinstance(tensor, torch.nn.Parameter) and tensor.dim() > 1 and tensor.numel():
                self._matrices[names[id(tensor)]] = source
            else:
                self._values[names[id(tensor)]] = source.read(tensor.dtype)

    @functools.cached_property
    def _mapped(self) -> dict[str, InSafetensors]:
        whole = {
            n: each for n, each in self._matrices.items() if isinstance(each, InSafetensors) and each.address
        }
        if len(whole) == len(self._matrices):
            return whole
        self._converted = ConvertedFile({n: each for n, each in self._matrices.items() if n not in whole})
        return whole | self._converted.tensors

    @contextlib.contextmanager
    def attached(self, model: torch.nn.Module) -> Iterator[None]:
        tensors = state.named_tensors(model)
        blank = {n: stand_ins.for_mapped(each.values, tensors[n].dtype) for n, each in self._mapped.items()}
        try:
            with state.substituted(model, self._values | blank):
                yield
        finally:
            stand_ins.release_files()

    def sources(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return {
            n: self._mapped[n].values if n in self._mapped else codes_of(t).data for n, t in tensors.items()
        }

    def checking(self, work: Callable[[], _T]) -> _T:
        """Keeps no freed pages, because the model may not fit into memory."""
        with host.cpu_by_default():
            return work()

    def with_formats(self, manifest: Manifest) -> Manifest:
        if self._quantize is None:
            return manifest
        self._formats = self._formats or quantization.choose_formats(manifest, self._matrices, self._quantize)
        return quantization.with_formats(manifest, self._formats)

    def portable(self, tensors: Mapping[str, Tensor]) -> dict[str, Portable]:
        addresses = {name: each.address for name, each in self._mapped.items()}
        others = super().portable({name: each for name, each in tensors.items() if not addresses.get(name)})
        return {name: addresses.get(name) or others[name] for name in tensors}

    def read_all(self, model: torch.nn.Module) -> dict[str, Tensor]:
        """Reads a copy of every value that the model lacks, by name."""
        tensors = state.named_tensors(model)
        matrices = {name: each.read(tensors[name].dtype) for name, each in self._matrices.items()}
        return {name: read(value, tensors[name].dtype) for name, value in self._values.items()} | matrices


def _match_files(model: torch.nn.Module, path: str) -> weight_names.Match:
    stored = formats.open_files(path, weight_names.adapter_names(model))
    is_bare = formats.read_beside(path, "config.json") is None
    return weight_names.match(model, stored, may_be_state_dict=is_bare)


def equal_files(model: torch.nn.Module, tensors: Iterable[tuple[Tensor, list[str]]], path: str) -> bool:
    """Whether these of the model's ``tied_keys`` have the values of readable files. It reads one at a time.

    The files may lack a module that an adapter replaces, such as a new classification head.
    """
    try:
        sources = _match_files(model, path).sources
        for tensor, keys in tensors:
            source = next((sources[key] for key in keys if key in sources), None)
            if source is None or source.shape != tensor.shape:
                if not all(".original_module." in key for key in keys):
                    return False
            elif not torch.equal(source.read(tensor.dtype), tensor.detach().cpu()):
                return False
    except Error:
        return False
    return True


def _needed_sources(
    model: torch.nn.Module, found: weight_names.Match, path: str | None
) -> list[tuple[Tensor, StoredTensor]]:
    """Pairs the tensors that have no values of their own with their sources. Raises unless all fit."""
    needed, missing = [], []
    for tensor, keys in weight_names.tied_keys(model):
        sources = list(dict.fromkeys(found.sources[key] for key in keys if key in found.sources))
        if not sources and tensor.is_meta:
            missing.append(keys[0])
        elif sources and (tensor.is_meta or _is_placeholder_buffer(model, keys[0])):
            for source in sources:
                weight_names.check_shape(keys[0], tensor, source, _NEW_VALUES)
                weight_names.check_dtype(keys[0], tensor, source)
            if any(
                not torch.equal(_first_elements(each), _first_elements(sources[0])) for each in sources[1:]
            ):
                tied = ", ".join(each.label for each in sources)
                message = f"the model ties {tied}, which differ in the files; untie them"
                raise Error(message, code="bad-file", file=path, key="weights")
            needed.append((tensor, sources[0]))
    if missing:
        others = f" (they have {listed(found.unused)}, which the model lacks)" if found.unused else ""
        message = f"the files have no values for {listed(missing)}{others}; {_NEW_VALUES}"
        raise Error(message, code="bad-file", file=path, key="weights")
    if found.unused:
        warn(f"{path}: the model has no place for {listed(found.unused)}")
    return needed


def _is_placeholder_buffer(model: torch.nn.Module, name: str) -> bool:
    """Returns whether the files replace this CPU buffer, as after Accelerate's ``init_empty_weights``."""
    path, _, leaf = name.rpartition(".")
    module = model.get_submodule(path)
    parameters = list(module.parameters())
    return leaf in _torch.buffers(module) and (not parameters or any(each.is_meta for each in parameters))


def _first_elements(source: StoredTensor) -> Tensor:
    values = source.values if isinstance(source, InSafetensors) else source.read(source.dtype)
    return values.reshape(-1)[:1024].double()


def open_weights(
    model: torch.nn.Module,
    path: str | os.PathLike[str] | None,
    quantize: str | None = None,
    initial: str | None = None,
) -> Weights:
    """Returns the source for the arguments ``weights`` and ``quantize``, and the key ``init_weights``.

    ``quantize`` without ``weights`` changes the model.
    """
    quantization.check_format(quantize)
    if not isinstance(model, torch.nn.Module):
        return Weights()
    if quantize is not None and path is None:
        if initial or any(each.is_meta for each in model.parameters()):
            message = "load the model's weights first, or build it on the meta device and pass weights="
            raise invalid(message, "quantize")
        quantization.quantize_in_place(model, quantize)
    unread.convert_all(model)
    if initial and path is not None:
        raise invalid('weights= supplies the initial weights; leave out train["init_weights"]')
    if initial and any(each.is_meta for each in model.parameters()):
        raise invalid("a model on the meta device takes its files as weights=", "train.init_weights")
    if path is None:
        return InitialWeights(model, initial) if initial else Weights()
    if not isinstance(path, str | os.PathLike):
        raise invalid(f"weights must be the path of a file or folder, not a {type(path).__name__}")
    return FileWeights(model, path, quantize)
