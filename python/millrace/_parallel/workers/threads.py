"""Workers that are threads of the script's process."""

from collections.abc import Mapping

from torch import Tensor

from ... import _native
from ..._convert.calls.graphs import CallGraphs
from .. import world
from ..layout import CallPlan
from ..reporting.timeline import Lane
from .base import Gradients, Workers


class ThreadWorkers(Workers):
    runner: _native.Runner | None = None
    generation = 0  # counts the runners that have been stopped

    def load(
        self, graphs: CallGraphs, tensors: dict[str, Tensor], plan: CallPlan, weights: Mapping[str, Tensor], /
    ) -> "ThreadProgram":
        self.runner = self.runner or _native.Runner(self._layout.runner_config)
        return ThreadProgram(self, self.runner.load(graphs.native, tensors, plan.document))

    def run(self, call: _native.Call, phase: _native.Phase, gradients: Gradients) -> _native.Result:
        assert self.runner is not None
        with self.stopping_if_broken():
            result = self.runner.run(call, phase, gradients)
        self.warn_of_codec(result.codec_warning)
        return result

    def stop(self) -> None:
        self.runner = None
        self.generation += 1


class ThreadProgram:
    def __init__(self, workers: ThreadWorkers, native: _native.Program) -> None:
        self._workers, self._native, self._generation = workers, native, workers.generation

    @property
    def is_usable(self) -> bool:
        return self._generation == self._workers.generation

    def start(
        self, tensors: dict[str, Tensor], inputs: list[Tensor], seed: int, max_filled: int | None
    ) -> "ThreadCall":
        call = _native.Call(self._native, tensors, inputs, [], seed, max_filled)
        return ThreadCall(self._workers, call, self._native.runs_on_caller())


class ThreadCall:
    """A ``PendingCall`` on threads."""

    def __init__(self, workers: ThreadWorkers, native: _native.Call, runs_on_caller: bool) -> None:
        self._workers, self._native = workers, native
        self.sizes, self.runs_on_caller = native.sizes, runs_on_caller
        self.traces: list[object] = []
        self.lanes: Mapping[int, Lane] = {}

    def live_shares(self) -> tuple[float, float]:
        return self._native.live_shares()

    def claim_spare_memory(self, growth: float) -> None:
        self._native.claim_spare_memory(growth, world.processes_on_host())

    def run(self, phase: _native.Phase, gradients: Gradients) -> _native.Result:
        result = self._workers.run(self._native, phase, gradients)
        self.traces = [_native.last_phase_trace(self._native)]
        return result
