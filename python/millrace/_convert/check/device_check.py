"""Compares a conversion with the module on the module's own device.

The conversion ran on host copies. On a GPU the model may compute something else, or lack an operator.
"""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from ..capture.task import Task
from ..ir import half
from ..ir.model_format import Manifest
from ..ir.trace import Trace
from . import eager
from .check import DEVICE_FACTOR, Checker, Mismatch, running_graphs, tolerance
from .for_devices import exactly
from .layer_runner import LayerRunner
from .outcome import Outcome


def only_device(model: torch.nn.Module) -> torch.device | None:
    """Returns the GPU that holds all parameters as plain tensors, if there is one."""
    parameters = list(model.parameters())
    if any(type(each) is not torch.nn.Parameter or each.is_cpu or each.is_meta for each in parameters):
        return None
    devices = {each.device for each in parameters}
    return devices.pop() if len(devices) == 1 else None


class DeviceChecker(Checker):
    """``task.model`` is on its devices, and ``places`` are those of the batch's tensors."""

    def __init__(
        self, task: Task, trace: Trace, manifest: Manifest, runner: LayerRunner, places: list[torch.device]
    ) -> None:
        super().__init__(task, trace, manifest, runner)
        self._places = places
        self._tolerance = DEVICE_FACTOR * tolerance(trace, getattr(torch, manifest["dtype"]))

    def check_step(self) -> None:
        """Raises ``Mismatch``. A GPU has its own random numbers, so graphs that draw only have to run."""
        try:
            exactly(self._run_graphs if self._trace.draws else self._compare_step)
        except Mismatch as error:
            raise error.on_device() from error

    def _run_graphs(self) -> None:
        for wanted in self._trials:
            try:
                self._step(self._batch(wanted), [wanted["B"]])
                return
            except Mismatch:
                if wanted is self._trials[-1]:
                    raise

    def _compare_step(self) -> None:
        for wanted in self._trials:
            inputs, whole = self._batch(wanted), [wanted["B"]]
            try:
                expected = self._reference(inputs, whole, 0)
            except Exception:  # the model does not take these sizes
                continue
            self._check_whole(inputs, whole, expected)
            return

    def _step(self, inputs: list[Tensor], parts: Sequence[int]) -> Outcome:
        with running_graphs(also=RuntimeError):
            return _comparable(super()._step(inputs, parts))

    def _reference(self, inputs: Sequence[Tensor], parts: Sequence[int], jitter: int) -> Outcome:
        placed = [tensor.to(device) for tensor, device in zip(inputs, self._places, strict=True)]
        return _comparable(eager.run(self._task, placed, [], parts, jitter=jitter))


def _comparable(result: Outcome) -> Outcome:
    """Keeps the loss and the gradients, on the host and in at least float32."""
    gradients = {name: half.widened(each) for name, each in result.gradients.items()}
    return replace(result, outputs=[half.widened(result.outputs[0].cpu())], gradients=gradients, buffers={})
