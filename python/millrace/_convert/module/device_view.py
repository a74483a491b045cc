"""Shows a model's code the devices that will run it, while it runs on host copies and fake tensors.

So a conversion follows the model's branches for a GPU. PyTorch's and Millrace's own code still see the CPU.
"""

import contextlib
import contextvars
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.overrides import TorchFunctionMode

from ... import _torch
from . import threads
from .targets import Target, placed_targets, target_of

_CPU = Target(torch.device("cpu"))
_CALL_CODE = getattr(Module, _torch.CALL).__code__
_shown = contextvars.ContextVar[dict[int, Target | None] | None]("millrace.shown", default=None)
# What a tensor on a device answers, given that and the answer of a tensor on the CPU.
_ANSWERS: dict[str, Callable[[torch.device, Any], object]] = {
    "device": lambda device, _: device,
    "is_cpu": lambda device, _: device.type == "cpu",
    "is_cuda": lambda device, _: device.type == "cuda",
    "get_device": lambda device, _: -1 if device.index is None else device.index,
    "type": lambda device, name: (
        name.replace("torch.", f"torch.{device.type}.") if device.type != "cpu" else name
    ),
}


class DeviceView:
    """Gives each submodule the target of its first weight, or else that of the submodule before it.

    It holds no module. Without ``targets``, the model sees the CPU.
    """

    def __init__(self, targets: dict[str, Target] | None = None) -> None:
        self.targets = targets or {"": _CPU}  # by the submodule's path
        self.was_read = False

    @classmethod
    def of(cls, model: Module, default: torch.device, in_script: bool = False) -> "DeviceView":
        """``default`` is the device of a module whose weights are on the CPU, and have no placement."""
        targets, last = {}, Target(default)
        for path, module in model.named_modules():
            weight = next(module.parameters(), None)
            if weight is not None and (id(weight) in placed_targets or not (weight.is_cpu or weight.is_meta)):
                last = target_of(weight, in_script)
            targets[path] = last
        return cls(targets)

    @property
    def gpus(self) -> list[torch.device]:
        return [each for each in dict.fromkeys(t.device for t in self.targets.values()) if each.type != "cpu"]

    @contextlib.contextmanager
    def shown(self, model: Module, redirection: TorchFunctionMode) -> Iterator[None]:
        """Shows the targets to the model's code, wherever ``redirection`` turns them back into the CPU."""
        if not self.gpus:
            yield
            return
        by_module = {id(each): self.targets.get(path) for path, each in model.named_modules()}

        def current(frame: FrameType | None) -> Target:
            self.was_read = True
            while frame is not None:
                is_call = frame.f_code is _CALL_CODE
                if is_call and (target := by_module.get(id(frame.f_locals["self"]))):
                    return target
                frame = frame.f_back
            return self.targets[""]

        def capability(device: Any = None, original: Any = torch.cuda.get_device_capability) -> Any:
            return current(sys._getframe(1)).capability or original(device)

        with threads.one_at_a_time(), contextlib.ExitStack() as stack:
            stack.callback(_shown.reset, _shown.set(by_module))
            stack.enter_context(threads.replaced(torch.cuda, "get_device_capability", capability))
            for kind, name in ((_torch.FakeTensor, "device"), *((Tensor, name) for name in _ANSWERS)):
                stack.enter_context(_answering(kind, name, current, redirection))
            yield


def target_shown_to(module: Module) -> Target | None:
    """Returns the device that the module's code sees, while a view is shown."""
    return (_shown.get() or {}).get(id(module))


def views_to_try(model: Module, default: torch.device) -> list[DeviceView]:
    """Returns the real devices, those that code in Python would see, and the CPU, where these differ."""
    views = [DeviceView.of(model, default), DeviceView.of(model, default, in_script=True)]
    views = views[:1] if views[0].targets == views[1].targets else views
    return [*views, DeviceView()] if views[-1].gpus else views


@contextlib.contextmanager
def _answering(
    kind: type, name: str, current: Callable[[FrameType], Target], mode: TorchFunctionMode
) -> Iterator[None]:
    """Replaces a property or a method of tensors for the calls that the model makes under ``mode``."""
    own, original = vars(kind).get(name), getattr(kind, name)
    read = original if callable(original) else original.__get__

    def answer(tensor: Tensor, *args: Any, **kwargs: Any) -> object:
        found, frame = read(tensor, *args, **kwargs), sys._getframe(1)
        if (
            args
            or kwargs
            or not is_model_code(frame)
            or mode not in _torch.function_modes()
            or tensor.is_meta
        ):
            return found
        return _ANSWERS[name](current(frame).device, found)

    answer.__name__ = name
    setattr(kind, name, answer if callable(original) else property(answer, getattr(original, "fset", None)))
    try:
        yield
    finally:
        delattr(kind, name) if own is None else setattr(kind, name, own)


def is_model_code(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] not in ("millrace", "torch")
