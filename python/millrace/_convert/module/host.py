"""Lets a module that is on a GPU be traced and checked on the CPU. Graphs name no device."""

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ... import _torch
from ..._quantized import codes_of
from . import device_autocast, stand_ins, state
from .device_view import DeviceView
from .elsewhere import HeldElsewhere, example_of
from .targets import placed_targets, target_of


def is_on_device(part: object) -> bool:
    """Whether the CPU of this process cannot read it."""
    part = codes_of(part) if isinstance(part, Tensor) else part
    return isinstance(part, HeldElsewhere) or (
        isinstance(part, Tensor)
        and type(part) in (Tensor, torch.nn.Parameter)
        and not (part.is_cpu or part.is_meta)
    )


def uses_device(model: torch.nn.Module, inputs: Iterable[object]) -> bool:
    parts = (*model.parameters(), *model.buffers(), *inputs)
    return any(is_on_device(each) or id(each) in placed_targets for each in parts)


def to_host(tensors: Iterable[Tensor]) -> list[Tensor]:
    return [each if each.is_cpu or each.is_meta else each.detach().cpu() for each in tensors]


def _with_out_dtype(product: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Widens a product's operands instead. A pass of the runtime undoes that for a GPU."""

    def multiply(*args: Any, out_dtype: torch.dtype | None = None, **options: Any) -> Tensor:
        if out_dtype is None:
            return product(*args, **options)
        with _torch.DisableAutocast():
            return product(*(each.to(out_dtype) for each in args), **options)

    return multiply


def _histogram(input: Tensor, *args: Any, **options: Any) -> Tensor:
    if input.is_floating_point():
        return torch.histc(input, *args, **options)
    return torch.histc(input.float(), *args, **options).to(input.dtype)


# These take arguments on a GPU that the CPU's kernels refuse.
_HOST_FORMS: dict[object, Callable[..., Tensor]] = {torch.histc: _histogram, Tensor.histc: _histogram}
_HOST_FORMS |= {each: _with_out_dtype(each) for each in (torch.mm, torch.addmm, torch.bmm, torch.baddbmm)}


class HostCopies(TorchFunctionMode):
    """Gives PyTorch's functions a host copy for each tensor on a device, and the CPU for each device."""

    def __init__(self) -> None:
        super().__init__()
        self._pairs: dict[int, tuple[Tensor, Tensor]] = {}  # the original and its copy, by the former's id

    def add(self, original: Tensor, copy: Tensor) -> None:
        self._pairs[id(original)] = original, copy

    def original(self, tensor: Tensor) -> Tensor:
        return next((original for original, copy in self._pairs.values() if copy is tensor), tensor)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args = self._replaced(args)
        kwargs = {name: self._replaced(value) for name, value in (kwargs or {}).items()}
        if func is torch.autograd.grad:  # a custom backward pass may name a device too
            with self:
                return torch.overrides.redispatch_function(func, types, args, kwargs)  # type: ignore[no-untyped-call]
        if func is Tensor.cuda:
            return args[0]
        if func is Tensor.to and len(args) > 1:
            args = (args[0], _host_device(args[1]), *args[2:])
        if "device" in kwargs:
            kwargs["device"] = _host_device(kwargs["device"])
        return _HOST_FORMS.get(func, func)(*args, **kwargs)

    def _replaced(self, part: Any) -> Any:
        if type(part) in (list, tuple):
            return type(part)(map(self._replaced, part))
        if not is_on_device(part):
            return part
        if id(part) not in self._pairs:
            with _torch.disable_current_modes():
                self.add(part, example_of(part).detach().cpu().requires_grad_(part.requires_grad))
        return self._pairs[id(part)][1]


class _Checking(threading.local):
    users_device: torch.device | None = None


_checking = _Checking()


@contextlib.contextmanager
def cpu_by_default() -> Iterator[None]:
    """Creates a check's tensors on the CPU, although the user's default device may be a GPU."""
    with contextlib.ExitStack() as stack:
        if (device := torch.get_default_device()).type != "cpu":
            stack.enter_context(state.patched(_checking, "users_device", device))
            stack.enter_context(torch.device("cpu"))
        yield


def users_default_device() -> contextlib.AbstractContextManager[object]:
    """Undoes ``cpu_by_default`` for the user's code."""
    return _checking.users_device or contextlib.nullcontext()


def _host_device(argument: object) -> object:
    is_device = isinstance(argument, torch.device | str | int)
    return "cpu" if is_device and str(argument) != "meta" else argument


@contextlib.contextmanager
def on_host(
    model: torch.nn.Module, view: DeviceView, earlier: Mapping[str, Tensor] | None = None
) -> Iterator[HostCopies]:
    """Gives the model host copies of its tensors for a while, and shows its code the ``view``.

    Parameters reuse the copies of ``earlier``. Other large ones get ``stand_ins``, which are valid only for
    that while.
    """

    def copy_of(name: str, tensor: Tensor) -> Tensor:
        known = (earlier or {}).get(name) if isinstance(tensor, torch.nn.Parameter) else None
        if known is not None and (known.shape, known.dtype) == (tensor.shape, tensor.dtype):
            return known
        plain = example_of(tensor)
        copy = stand_ins.on_host(plain) if isinstance(tensor, torch.nn.Parameter) else plain.detach().cpu()
        return copy.requires_grad_(tensor.requires_grad)

    originals = {name: each for name, each in state.named_tensors(model).items() if is_on_device(each)}
    in_script = (
        target_of(each, in_script=True).device for each in (*model.parameters(), *originals.values())
    )
    device = next((each for each in in_script if each.type not in ("cpu", "meta")), None)
    copies = HostCopies()
    with contextlib.ExitStack() as stack:
        with torch.inference_mode(False):
            values = {name: copy_of(name, tensor) for name, tensor in originals.items()}
            stack.enter_context(state.substituted(model, values))
        for name, copy in state.named_tensors(model).items():
            if name in originals and copy.is_cpu:
                copies.add(originals[name], copy)
        for module in model.modules():
            if isinstance(module, torch.nn.RNNBase):  # or its forward pass would assign attributes
                _torch.init_flat_weights(module)()
        if torch.get_default_device().type != "cpu":
            stack.enter_context(torch.device("cpu"))
        if device or view.gpus:
            stack.enter_context(device_autocast.emulating(device or torch.device("cpu")))
        stack.enter_context(copies)
        stack.enter_context(view.shown(model, copies))
        yield copies
