"""Checks a conversion that computes in 16 bits. ``ir.half`` explains the two comparisons."""

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from ... import _native
from ..capture.task import Task
from ..ir import half
from ..ir.model_format import Manifest, changing_tensors
from ..ir.trace import Trace
from ..module import state
from ..rejection import reporting_bad_batch
from . import eager, reference
from .check import Checker, tolerance
from .eager import Outcome


class HalfChecker(Checker):
    """Runs the graphs in float32, with the trace in place of the eager module."""

    def __init__(self, task: Task, trace: Trace, manifest: Manifest) -> None:
        self._stored, weights = trace, task.weights
        tensors = trace.tensors | {n: weights.widened(trace.tensors[n]) for n in changing_tensors(manifest)}
        manifest = half.float32_manifest(manifest)
        native = _native.Model(json.dumps(manifest), {n: weights.source(n, t) for n, t in tensors.items()})
        super().__init__(task, replace(trace, tensors=tensors), manifest, native)

    def _batch(self, wanted: Mapping[str, int]) -> list[Tensor]:
        return list(map(half.widened, super()._batch(wanted)))

    @contextlib.contextmanager
    def _replaying(self) -> Iterator[None]:
        with half.InFloat32(), self._task.weights.loading():
            yield

    def _reference(self, inputs: Sequence[Tensor], parts: Sequence[int], jitter: int) -> Outcome:
        with half.InFloat32():
            result = self._run_trace(self._trace, inputs, parts, jitter)
        return replace(result, outputs=list(map(half.widened, result.outputs)))

    def _check_whole(self, inputs: list[Tensor], parts: Sequence[int], expected: Outcome) -> None:
        stored = [tensor.to(value.dtype) for tensor, value in zip(inputs, self._trace.inputs, strict=True)]
        whole, allowed = [sum(parts)], tolerance(self._trace, torch.float32)

        def module(jitter: int) -> Outcome:
            return eager.run(self._task, stored, self._trace.batch_dims, whole, jitter=jitter)

        with reporting_bad_batch(RuntimeError), half.Float32Sums():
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
            task.weights.loading(),
            eager.jittered(jitter),
        ):
            tensors = trace.tensors | dict(task.model.named_parameters())
            given = reference.given_values(trace, inputs, tensors, 0)
            found = reference.evaluate(trace, [*trace.outputs, *updates.values()], given, symbols, parts)
            gradients = eager.gradients(task, found[0]) if task.training else {}
            values, count = [task.weights.load(value.detach()) for value in found], len(trace.outputs)
        return Outcome(values[:count], gradients, dict(zip(updates, values[count:], strict=True)))
