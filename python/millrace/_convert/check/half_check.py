"""Checks a conversion that computes in 16 bits. ``ir.half`` explains the two comparisons."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from ..._errors import Error
from ..capture.task import Task
from ..ir import half
from ..ir.model_format import Manifest, changing_tensors
from ..ir.trace import Trace
from ..module import stand_ins, state
from ..rejection import reporting_bad_batch
from . import eager, reference
from .check import Checker, tolerance
from .layer_runner import runner_of
from .outcome import Outcome


class HalfChecker(Checker):
    """Runs the graphs in float32, with the trace in place of the eager module."""

    def __init__(self, task: Task, trace: Trace, manifest: Manifest) -> None:
        self._stored = trace
        changing = {name: trace.tensors[name] for name in changing_tensors(manifest)}
        tensors = trace.tensors | {n: stand_ins.cast(t, half.widened(t.dtype)) for n, t in changing.items()}
        manifest = half.float32_manifest(manifest)
        super().__init__(
            task, replace(trace, tensors=tensors), manifest, runner_of(manifest, tensors, task.weights)
        )

    def _batch(self, wanted: Mapping[str, int]) -> list[Tensor]:
        return list(map(half.widened, super()._batch(wanted)))

    @contextlib.contextmanager
    def _replaying(self) -> Iterator[None]:
        with super()._replaying(), half.InFloat32():
            yield

    def _reference(self, inputs: Sequence[Tensor], parts: Sequence[int], jitter: int) -> Outcome:
        with self._replaying():
            result = self._run_trace(self._trace, inputs, parts, jitter)
        return replace(result, outputs=list(map(half.widened, result.outputs)))

    def _check_whole(self, inputs: list[Tensor], parts: Sequence[int], expected: Outcome) -> None:
        stored = [tensor.to(value.dtype) for tensor, value in zip(inputs, self._trace.inputs, strict=True)]
        whole, allowed = [sum(parts)], tolerance(self._trace, torch.float32)

        def module(jitter: int) -> Outcome:
            return eager.run(self._task, stored, self._trace.batch_dims, whole, jitter=jitter)

        loading = stand_ins.loading(self._stored.tensors[name] for name in self._stored.sources)
        with reporting_bad_batch(RuntimeError, passing=Error), loading, half.Float32Sums():
            self._compare(self._run_trace(self._stored, stored, whole, 0), module(0), module, allowed)
        super()._check_whole(inputs, parts, expected)

    def _run_trace(
        self, trace: Trace, inputs: Sequence[Tensor], parts: Sequence[int], jitter: int
    ) -> Outcome:
        """Runs the trace. Leaves out the buffers of a divided batch, which microbatches update in turn."""
        task, updates = self._task, trace.updates if len(parts) == 1 else {}
        symbols = trace.sizes_of(inputs)
        with (
            state.substituted(task.model, trace.tensors),
            torch.set_grad_enabled(task.training),
            eager.jittered(jitter),
        ):
            tensors = trace.tensors | dict(task.model.named_parameters())
            given = reference.given_values(trace, inputs, tensors, 0)
            found = reference.evaluate(trace, [*trace.outputs, *updates.values()], given, symbols, parts)
            values, count = [stand_ins.load(value.detach()) for value in found], len(trace.outputs)
            result = Outcome(values[:count], buffers=dict(zip(updates, values[count:], strict=True)))
            if task.training:
                eager.add_gradients(task, found[0], result)
        return result
