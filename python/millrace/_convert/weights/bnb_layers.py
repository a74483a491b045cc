"""Lets the linear layers of bitsandbytes compute with quantized weights, which convert and can be placed.

An adopted layer has its codes twice, both in temporary files. Its parameter is a ``QuantizedTensor``.
Its attribute ``weight`` and its state dict still give bitsandbytes' own tensor, which peft and Transformers
need to add and merge adapters, and to save the model.
"""

import contextlib
import functools
import sys
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module, functional

from ... import _native, _torch
from ..._errors import Error, warn
from ..._quantized import packing, quantized_weight
from ..._tensors import mapped
from ..module import state
from ..rejection import unsupported
from .scaled import rows_of_4bit

_ORIGINAL = "_millrace_original_weight"


class _AdoptedLayer(Module):
    """Precedes bitsandbytes' class, ``library_class``, among the bases of an adopted layer."""

    library_class: Any

    @property
    def weight(self) -> Tensor:
        """A trace gets the quantized parameter, since DoRA reads the weight in its forward pass."""
        original: Any = vars(self)[_ORIGINAL]
        if not state.this_thread.is_converting:
            return original  # type: ignore[no-any-return]
        dtype = original.quant_state.dtype if hasattr(original, "quant_state") else torch.float32
        return self.quantized.to(dtype)

    @property
    def quantized(self) -> Tensor:
        return _torch.parameters(self)["weight"]  # type: ignore[no-any-return]

    def __setattr__(self, name: str, value: Any) -> None:
        """Adopts a new weight, as from merging an adapter."""
        if name != "weight":
            super().__setattr__(name, value)
        elif value is None or value.data_ptr() != vars(self)[_ORIGINAL].data_ptr():
            device = self.quantized.device
            _restore(self)
            setattr(self, name, value)
            _adopt(self.to(device))

    @contextlib.contextmanager
    def _with_original(self) -> Iterator[None]:
        parameters, quantized = _torch.parameters(self), self.quantized
        parameters["weight"] = vars(self)[_ORIGINAL]
        try:
            yield
        finally:
            parameters["weight"] = quantized

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        with self._with_original():
            return super().state_dict(*args, **kwargs)

    def _load_from_state_dict(self, state_dict: Any, prefix: str, *args: Any, **kwargs: Any) -> None:
        load = functools.partial(getattr(self.library_class, _torch.LOAD_OWN_STATE), self, state_dict, prefix)
        if f"{prefix}weight" not in state_dict:
            load(*args, **kwargs)
            return
        _restore(self)
        try:
            load(*args, **kwargs)
        finally:
            _adopt(self)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Copies and pickles are bitsandbytes' own layers."""
        with self._with_original():
            attributes = self.__getstate__() | {_torch.REGISTRIES[0]: dict(_torch.parameters(self))}  # type: ignore[no-untyped-call]
        del attributes[_ORIGINAL]
        return object.__new__, (self.library_class,), attributes | _forwards_of(self, self.library_class)

    def _product(self, x: Tensor) -> Tensor:
        bias = _torch.parameters(self)["bias"]
        return functional.linear(x, self.quantized.to(x.dtype), None if bias is None else bias.to(x.dtype))


class _Adopted4bit(_AdoptedLayer):
    compute_dtype: torch.dtype | None

    def forward(self, x: Tensor) -> Tensor:
        return self._product(x.to(self.compute_dtype or x.dtype)).to(x.dtype)


class _Adopted8bit(_AdoptedLayer):
    def forward(self, x: Tensor) -> Tensor:
        """Multiplies by the decoded weight where bitsandbytes does so: in training mode on the CPU."""
        if self.training and x.is_cpu:
            return self._product(x)
        if state.this_thread.is_converting:
            reason = (
                "bitsandbytes also quantizes the inputs of 8-bit layers, except in training mode on a CPU"
            )
            raise unsupported("", reason, "set load_in_4bit=True instead")
        return self.library_class.forward(self, x)  # type: ignore[no-any-return]


@functools.cache
def _adopted_class(mixin: type[_AdoptedLayer], library_class: type[Module]) -> type[Module]:
    """Keeps the class's name, by which libraries recognize it."""
    return type(library_class.__name__, (mixin, library_class), {"library_class": library_class})


def _forwards_of(layer: Module, kind: type[Module]) -> dict[str, object]:
    """Returns that class's ``forward`` for each attribute in which Accelerate's hooks keep the layer's."""
    names = (
        name for name, each in vars(layer).items() if getattr(each, "__func__", None) is type(layer).forward
    )
    return dict.fromkeys(names, kind.forward.__get__(layer))


def _set_class(layer: Module, kind: type[Module]) -> None:
    vars(layer).update(_forwards_of(layer, kind))
    layer.__class__ = kind


def _in_file(values: Tensor) -> Tensor:
    if values.is_cpu and mapped.is_in_file(values):
        return values
    return mapped.filled_in_file(values.shape, values.dtype, lambda copy: _native.copy_initial(copy, values))


def _adopt(layer: Any, takes_8bit: bool = True) -> None:
    """Leaves alone any other module, a layer with another ``forward``, and one that is not yet quantized."""
    library, original = sys.modules["bitsandbytes"].nn, _torch.parameters(layer).get("weight")
    mixin: type[_AdoptedLayer]
    if original is None or original.requires_grad:
        return
    if type(layer).forward is library.Linear4bit.forward and getattr(original, "quant_state", None):
        layer.state_dict()  # undoes the layout that bitsandbytes uses for inference on some CPUs
        scales = type(original.quant_state).from_dict(original.quant_state.as_dict(packed=True), "cpu")
        mixin, rows = _Adopted4bit, rows_of_4bit(original.data.cpu(), scales)
    elif type(layer).forward is library.Linear8bitLt.forward and original.dtype == torch.int8:
        if not (takes_8bit and original.is_cpu):
            return
        scales = layer.state.SCB if original.SCB is None else original.SCB
        mixin, rows = _Adopted8bit, packing.bnb_int8_rows(original.data, scales)
    else:
        return
    shape = layer.out_features, layer.in_features
    codes = packing.codes_in_file(rows, shape).to(original.device)
    original.data = _in_file(original.data)
    if mixin is _Adopted4bit:
        original.quant_state.to("cpu")
        original.quant_state.absmax = _in_file(original.quant_state.absmax)
    else:
        (layer.state if original.CB is None else original).CB = original.data
    vars(layer)[_ORIGINAL] = original
    _torch.parameters(layer)["weight"] = quantized_weight(rows.format, codes, shape, torch.float32)
    _set_class(layer, _adopted_class(mixin, layer.__class__))


def _restore(layer: _AdoptedLayer) -> None:
    original, device = vars(layer).pop(_ORIGINAL), layer.quantized.device
    _torch.parameters(layer)["weight"] = original if original.device == device else original.to(device)
    _set_class(layer, layer.library_class)


def adopt_all(model: Module, is_for_cpu: bool) -> None:
    """Adopts the model's 4-bit layers, and its 8-bit layers too if the script computes on the CPU."""
    if "bitsandbytes" not in sys.modules:
        return
    try:
        with torch.inference_mode(False):
            for layer in model.modules():
                _adopt(layer, takes_8bit=is_for_cpu)
    except Error as error:
        warn(f"millrace: some layers of bitsandbytes stay in the script's process: {error}")


def restore_all(model: Module) -> None:
    for layer in model.modules():
        if isinstance(layer, _AdoptedLayer):
            _restore(layer)
