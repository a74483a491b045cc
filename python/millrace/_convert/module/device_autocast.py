"""Applies a GPU's autocast to the host copies on which its module is converted.

Each device type has its own lists of operators, and casts only its own tensors. So a kernel under a spare
dispatch key intercepts the listed operators, and calls them again with proxies that claim to be on the
device. PyTorch's kernel for that device casts the proxies and redispatches, which leads to the spare key
once more. There the proxies are unwrapped.
"""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.amp import autocast_mode

from ... import _torch
from . import threads

SPARE = "ipu"  # PyTorch has no kernels for its autocast key, which ranks below those of GPUs

_SEEN_TYPES = ("cpu", "cuda")
_KEY = _torch.AUTOCAST_IPU


class _Emulation(threading.local):
    device: torch.device | None = None


_thread = _Emulation()


@contextlib.contextmanager
def emulating(device: torch.device) -> Iterator[None]:
    """Lets tensors on the host stand for tensors on ``device``."""
    outer, _thread.device = _thread.device, device
    try:
        with _torch.IncludeDispatchKeyGuard(_KEY):
            yield
    finally:
        _thread.device = outer


def is_active() -> bool:
    return bool(_torch.is_autocast_enabled(SPARE))


def update() -> None:
    """Brings the spare key in line with the device's autocast. Call it after that is turned on or off."""
    if _thread.device is not None and _thread.device.type != "cpu":
        if is_enabled := _torch.is_autocast_enabled(_thread.device.type):
            _intercept(_thread.device.type)
        _torch.set_autocast_enabled(SPARE, is_enabled)
        _torch.set_autocast_enabled("cpu", False)


@contextlib.contextmanager
def redirected() -> Iterator[None]:
    """Makes any type of device name the emulated one, as in ``torch.autocast(x.device.type, enabled=False)``.

    A layer may see a worker's GPU, although the script's autocast is that of the CPU, or the reverse.
    """
    if (device := _thread.device) is None:
        yield
        return

    def on_device(original: Callable[..., object], *args: object, **kwargs: object) -> object:
        args, kwargs = _torch.tree_map_only(
            str, lambda s: device.type if s in _SEEN_TYPES else s, (args, kwargs)
        )
        result = original(*args, **kwargs)
        if original is _torch.set_autocast_enabled:
            update()
        return result

    def cast_on_host(value: object, _: str, dtype: torch.dtype) -> object:
        return cast(value, "cpu", dtype)

    cast = getattr(autocast_mode, _torch.CAST)
    with contextlib.ExitStack() as stack:
        for name in (
            "is_autocast_enabled",
            "set_autocast_enabled",
            "get_autocast_dtype",
            "set_autocast_dtype",
        ):
            function = functools.partial(on_device, getattr(_torch, name))
            stack.enter_context(threads.replaced(torch, name, function))
        stack.enter_context(threads.replaced(autocast_mode, _torch.CAST, cast_on_host))  # of custom_fwd
        yield


class _Proxy(Tensor):
    host: Tensor
    __torch_function__: Any = _torch.disabled_torch_function

    def __new__(cls, host: Tensor) -> "_Proxy":
        proxy = _torch.make_wrapper_subclass(cls, (), dtype=host.dtype, device=_thread.device)
        proxy.host = host
        return proxy

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        raise RuntimeError(f"the device's autocast calls {func}")


def _before_casts(op: _torch.OpOverload, /, *args: object, **kwargs: object) -> object:
    tensors = [leaf for leaf in _torch.tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
    if not tensors or any(isinstance(tensor, _Proxy) for tensor in tensors):
        return _after_casts(op, *args, **kwargs)
    with _torch.DisableTorchFunction():
        args, kwargs = _torch.tree_map_only(Tensor, _Proxy, (args, kwargs))
        return op(*args, **kwargs)


def _after_casts(op: Any, /, *args: Any, **kwargs: Any) -> Any:
    args, kwargs = _torch.tree_map_only(_Proxy, lambda proxy: proxy.host, (args, kwargs))
    with _torch.DisableTorchFunction(), _torch.DisableAutocast():
        return op(*args, **kwargs)


def _cast(tensor: Tensor, *args: object, **kwargs: object) -> Tensor:
    result: Tensor = _after_casts(torch.ops.aten.to.dtype, tensor, *args, **kwargs)
    return _Proxy(result) if isinstance(tensor, _Proxy) else result


@functools.cache
def _library(namespace: str) -> Any:
    """Returns the library of a namespace, whose kernels last as long as the process."""
    return torch.library.Library(namespace, "IMPL")  # type: ignore[no-untyped-call]


def _register(op: Any, kernel: Callable[..., Any]) -> None:
    if not _torch.has_kernel(op.name(), _KEY):
        _library(op.namespace).impl(op, kernel, _KEY.name)


@functools.cache
def _intercept(device_type: str) -> None:
    if not _torch.has_fallback(_KEY):
        _library("_").fallback(torch.library.fallthrough_kernel, _KEY.name)
    _register(torch.ops.aten.to.dtype, _cast)
    key = "Autocast" + _torch.key_for_device(device_type)
    listed = set(_torch.registrations(key))
    for name in {name.partition(".")[0] for name in listed}:
        packet: Any = functools.reduce(getattr, name.split("::"), torch.ops)
        for op in (getattr(packet, overload) for overload in packet.overloads()):
            if op.name() in listed:
                _register(op, functools.partial(_before_casts, op))
            elif name == "aten::norm" and "dtype" in op.name():  # where autocast sends its other overloads
                _register(op, functools.partial(_after_casts, op))
