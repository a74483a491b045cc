"""Lets a model's Python code run on weights that are on several GPUs, by moving each function's operands.

The moves are ordinary calls of ``Tensor.to``, so gradients flow through them. The choice of a device depends
only on the operands, so an activation checkpoint repeats it.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from .. import _torch
from .._convert.ir.graph import leaves
from .._convert.module import state
from .device_choice import COMPARABLE, is_parameter_or_view, size_of
from .handle import Handle
from .results import tensors_in

# Functions are known by their names, which their forms in `torch`, `Tensor` and `torch.ops` share.
_TAKE_ANY_DEVICES = {"to", "copy_", "new_tensor", "is_same_size", "backward", "grad", "__set__"}
_TAKE_ANY_DEVICES |= {"type_as", "view_as", "expand_as", "reshape_as"}
_TAKE_HOST_SIZES = {"pack_padded_sequence", "pad_packed_sequence", "tensor_split", "ctc_loss"}
_TAKE_HOST_SIZES |= {"lstm", "gru", "rnn_tanh", "rnn_relu"}
_UPDATE_STATISTICS = {"batch_norm", "instance_norm"}
_AUGMENTED = (
    "add",
    "sub",
    "mul",
    "truediv",
    "floordiv",
    "mod",
    "pow",
    "and",
    "or",
    "xor",
    "lshift",
    "rshift",
)
_STAY_AT_FIRST = {"__getitem__", "__setitem__", *(f"__i{name}__" for name in _AUGMENTED)}


class _Alignment(TorchFunctionMode):
    def __init__(self, gpus: Sequence[torch.device], in_checks: bool) -> None:
        super().__init__()
        self._in_checks = in_checks
        self._stages = {gpu: stage for stage, gpu in enumerate(gpus)}

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        tensors = [leaf for leaf in leaves([args, *kwargs.values()]) if isinstance(leaf, Tensor)]
        if len(tensors) < 2 or (state.this_thread.is_converting and not self._in_checks):
            return func(*args, **kwargs)
        devices, name = {each.device for each in tensors}, getattr(func, "__name__", "").partition(".")[0]
        if len(devices) == 1 or name in _TAKE_ANY_DEVICES or torch.device("meta") in devices:
            return func(*args, **kwargs)
        if name.startswith(("_foreach_", "_fused_")):  # the items of their lists may be on different devices
            return func(*args, **kwargs)
        device = self._leader(name, tensors, tensors_in([kwargs.get("out")])).device
        keeps_sizes = name.lstrip("_") in _TAKE_HOST_SIZES

        def move(tensor: Tensor) -> Tensor:
            is_size = keeps_sizes and tensor.is_cpu and not tensor.is_floating_point()
            return tensor if is_size else tensor.to(device)

        args, named = _torch.tree_map_only(Tensor, move, (args, kwargs))
        return func(*args, **named)

    def _leader(self, name: str, tensors: list[Tensor], outputs: list[Tensor]) -> Tensor:
        """Returns the operand that stays: a written one, else a weight, else a large one of the latest stage.

        The last rule lets a residual connection follow the activations to the next GPU.
        """
        if outputs or name in _STAY_AT_FIRST or (name.endswith("_") and not name.endswith("__")):
            return (outputs or tensors)[0]
        if name in _UPDATE_STATISTICS:
            return tensors[-1]
        # A frozen weight in host memory is streamed. It comes to the GPU, unless only rows of it are read.
        weights = [each for each in tensors if each.requires_grad or not each.is_cpu or name == "embedding"]
        if weights := list(filter(is_parameter_or_view, weights)):
            return max(weights, key=size_of)
        tensors = [each for each in tensors if not each.is_cpu]
        most = max(map(size_of, tensors))
        return max((each for each in tensors if COMPARABLE * size_of(each) >= most), key=self._stage)

    def _stage(self, tensor: Tensor) -> int:
        return len(self._stages) if isinstance(tensor, Handle) else self._stages.get(tensor.device, -1)


def is_active() -> bool:
    return any(isinstance(mode, _Alignment) for mode in _torch.function_modes())


@contextlib.contextmanager
def aligned(gpus: Sequence[torch.device], in_checks: bool = False) -> Iterator[None]:
    """Moves operands in this thread, if there are ``gpus``. They are in the order of their stages.

    The converter's work is left alone, unless this is for its checks.
    """
    if not gpus or is_active():
        yield
        return
    with _Alignment(gpus, in_checks):
        yield


@contextlib.contextmanager
def suspended() -> Iterator[None]:
    """Turns the moves off, for Millrace's own work."""
    modes = _torch.function_modes()
    _set_modes([mode for mode in modes if not isinstance(mode, _Alignment)])
    try:
        yield
    finally:
        _set_modes(modes)


def _set_modes(modes: Sequence[TorchFunctionMode]) -> None:
    for _ in range(_torch.count_function_modes()):
        _torch.pop_function_mode()
    for mode in modes:
        _torch.push_function_mode(mode)
