"""Converts a model for the devices that will run it, and compares the result with the module there.

The first attempt follows the model's branches for those devices. If that fails, as for a kernel that only a
GPU has, the branches for the CPU take their place, provided that they give the same results on the devices.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

import torch
from torch import Tensor
from torch.nn import Module

from ... import _native, _torch
from ..._errors import Error
from ..capture import row_kernels
from ..ir.trace import Trace
from ..module import host, threads
from ..module.device_view import DeviceView, views_to_try
from ..rejection import without_advice

_T = TypeVar("_T")


@dataclass
class Attempt:
    """``reason`` says why the model does not see its real devices. It is empty if it does."""

    view: DeviceView
    reason: str = ""
    keeps_kernels: bool = False  # libraries' kernels that only this process can call
    triton: row_kernels.TritonSwitch = field(default_factory=row_kernels.TritonSwitch)

    @contextlib.contextmanager
    def on_host(
        self, model: Module, earlier: Mapping[str, Tensor] | None = None
    ) -> Iterator[host.HostCopies]:
        """See ``host.on_host``."""
        with contextlib.ExitStack() as stack:
            if self.view.targets[""].device.type == "cuda":
                stack.enter_context(row_kernels.without_triton(self.triton, self.keeps_kernels))
            yield stack.enter_context(host.on_host(model, self.view, earlier))

    def note(self, trace: Trace) -> str:
        """Says which code for a GPU the trace has replaced, if any."""
        if self.reason:
            seen = self.view.targets[""].device.type
            return f"all layers run its code for {seen}, because that for their devices fails: {self.reason}"
        if self.triton.was_asked and not any(node.name == "row_kernel" for node in trace.nodes):
            return "TRL's Triton kernels are replaced by their plain form, which is slower"
        return ""


def first_that_converts(
    model: Module, default: torch.device, convert: Callable[[Attempt], _T], keeps_kernels: bool = False
) -> _T:
    """Tries the views of the model's devices in turn. Raises the first error if all fail."""
    failures: list[Error] = []
    for view in views_to_try(model, default):
        reason = without_advice(failures[0].message).removeprefix("cannot convert ") if failures else ""
        try:
            return convert(Attempt(view, reason, keeps_kernels))
        except Error as error:
            if error.code != "unsupported":
                raise
            failures.append(error)
            if not view.was_read:
                break
    try:
        raise failures[0]
    finally:
        failures.clear()  # the frame and the error would keep each other and the model's tensors alive


def only_device(model: Module) -> torch.device | None:
    """Returns the GPU that holds all parameters as plain tensors, if there is one."""
    parameters = list(model.parameters())
    if any(type(each) is not torch.nn.Parameter or each.is_cpu or each.is_meta for each in parameters):
        return None
    devices = {each.device for each in parameters}
    return devices.pop() if len(devices) == 1 else None


def exactly(compare: Callable[[], None]) -> None:
    """Calls ``compare`` without TF32. The model's code may read and set PyTorch's older switches for that."""
    with contextlib.ExitStack() as stack:
        for name, answer in _torch.OLD_TF32_SWITCHES.items():
            stack.enter_context(threads.replaced(_torch.C_FUNCTIONS, name, lambda *_, fixed=answer: fixed))
        _native.call_exactly(compare)
