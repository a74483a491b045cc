"""The ranks of a parallelized model: threads of this process, and of the processes that it started."""

import functools
import itertools
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Concatenate, ParamSpec, Protocol, TypeVar

import torch
from torch import Tensor

from .. import _native
from .._convert.calls.computation import Computation
from .._convert.calls.conversion import AsPlaced
from .._convert.calls.graphs import CallGraphs, CallResult
from .._errors import Error, invalid, is_process_loss, warn
from .._processes import Follower, LocalProcesses
from .layout import CallPlan, Layout
from .shared_memory import Segment, SharedWeights, pack
from .timeline import Lane

_START_S = 300  # importing PyTorch on a busy machine
_numbers = itertools.count()

_Graphs = tuple[str, list[int]]
_Start = tuple[int, dict[str, Tensor], list[Tensor], list[int], int]  # a program's number; see _native.Call
_P = ParamSpec("_P")
_R = TypeVar("_R")


class PendingCall(Protocol):
    """A call on the workers, which keep its activations while this lives."""

    sizes: list[int]  # the samples of each microbatch
    runs_on_caller: bool  # on its thread and OpenMP team
    traces: list[object]  # of the last phase; this and the next are as in PhaseTrace
    lanes: Mapping[int, Lane]

    def run(self, phase: _native.Phase, gradients: list[list[Tensor | None]]) -> CallResult: ...


class LoadedProgram(Protocol):
    @property
    def is_usable(self) -> bool: ...
    def start(
        self, tensors: dict[str, Tensor], inputs: list[Tensor], seed: int, max_filled: int | None
    ) -> PendingCall:
        """At most ``max_filled`` microbatches get samples."""


def _run_phase(
    runner: _native.Runner, call: _native.Call, phase: _native.Phase, gradients: list[list[Tensor | None]]
) -> tuple[_native.Result, object]:
    return runner.run(call, phase, gradients), _native.last_phase_trace(call)


class RunnerFollower(Follower):
    """Runs another process's ranks. It keeps programs and calls by number, until ``forget``."""

    def share_memory(self, weights: str, outboxes: list[str]) -> None:
        """Opens the segments with the weights, with the commands of process 0, and for its own replies."""
        self._segments = [Segment(path) for path in (weights, outboxes[0], outboxes[self.place[0]])]
        self.pack = functools.partial(pack, outbox=self._segments[-1], weights=None, copies=False)

    def join(self, config: str) -> None:
        self._runner = _native.Runner(config, self.place)
        self._programs: dict[int, _native.Program] = {}
        self._calls: dict[int, _native.Call] = {}

    def load(self, number: int, graphs: _Graphs, tensors: dict[str, Tensor], plan: str) -> None:
        self._programs[number] = self._runner.load(graphs, tensors, plan)

    def run(
        self, number: int, start: _Start | None, phase: _native.Phase, gradients: list[list[Tensor | None]]
    ) -> tuple[_native.Result, object]:
        if start is not None:
            self._calls[number] = _native.Call(self._programs[start[0]], *start[1:], None)
        return _run_phase(self._runner, self._calls[number], phase, gradients)

    def forget(self, numbers: list[int]) -> None:
        for number in numbers:
            self._programs.pop(number, None)
            self._calls.pop(number, None)


class Workers:
    """Hold ``lock`` while using them. After a lost process or a timeout, the next call starts new ones."""

    def __init__(self, layout: Layout, model: torch.nn.Module) -> None:
        if layout.has_adaptive_codec and not layout.is_placed:
            raise invalid(
                "ada-top-k adapts to the links between hosts or GPUs; give hosts or devices, or use top-k",
                "parallel.boundary_codec",
            )
        self.lock = threading.RLock()
        self.is_closed = False
        self.runner: _native.Runner | None = None
        self.generation = 0
        self._has_codec_warning = False
        self._layout, self._pid = layout, os.getpid()
        self._weights = SharedWeights(model) if layout.processes > 1 else None
        self._followers: LocalProcesses[RunnerFollower] | None = None
        self._dropped: deque[int] = deque()  # numbers that the followers can forget
        self._start_followers()  # they import PyTorch while the model converts

    def _start_followers(self) -> None:
        if self._weights is not None and self._followers is None:
            self._outboxes = [Segment() for _ in range(self._layout.processes)]
            packed = functools.partial(pack, outbox=self._outboxes[0], weights=self._weights, copies=True)
            self._followers = LocalProcesses(self._layout.processes, RunnerFollower, packed)

    def _join(self) -> _native.Runner:
        config, place = self._layout.runner_config, None
        self._start_followers()
        if self._followers is not None and self._weights is not None:
            place, outboxes = self._followers.invite(), [each.path for each in self._outboxes]
            self._followers.ask(RunnerFollower.share_memory, self._weights.segment.path, outboxes)
            self._followers.replies(_START_S)
            self._followers.send(RunnerFollower.join, config)
        return _native.Runner(config, place)

    def why_unavailable(self) -> str:
        if os.getpid() != self._pid:
            return "it is called in a forked process, which has no workers"
        return "the model was released" if self.is_closed else ""

    def warn_of_codec(self, warning: str) -> None:
        """Takes the ``codec_warning`` of every result, and issues the first that is not empty."""
        if warning and not self._has_codec_warning:
            self._has_codec_warning = True
            warn(f"millrace: {warning}")

    # The next ten matter only where weights are placed.
    @property
    def streams(self) -> bool:
        """Whether some frozen weights are loaded a layer at a time."""
        return False

    @property
    def has_gpus(self) -> bool:
        """Whether any stage may run on a GPU that the call's tensors do not show."""
        return False

    @property
    def as_placed(self) -> AsPlaced | None:
        """For the comparison of a conversion with the module on its GPUs."""
        return None

    @property
    def spare_bytes(self) -> int:
        """The bytes of weights that may be copied, beyond what a call's activations take."""
        return 0

    def before_call(self) -> None:
        """Precedes each call that the script makes."""

    def before_python(self) -> None:
        """Precedes a call that runs in Python."""

    def enter(self, module: torch.nn.Module) -> None:
        """Precedes the call of a submodule."""

    def may_open(self, path: str, module: torch.nn.Module) -> bool:
        """Whether the submodules of a block that does not convert should be converted."""
        return True

    def ordinary(self, output: _R, given: Sequence[Tensor]) -> _R:
        """Returns a result of Python with ordinary tensors, on the device of the ``given`` ones."""
        return output

    def repeating(self, work: Callable[[], _R]) -> _R:
        """Calls ``work``, and again after the loss of a worker if the others can take its part."""
        return work()

    def plan(
        self,
        graphs: CallGraphs,
        order: str | None,
        computation: Computation,
        inputs: Sequence[Tensor],
        weights: Mapping[str, Tensor],
    ) -> CallPlan:
        """``order`` is as for ``Layout.plan``. ``weights`` are the module's own tensors."""
        tensors = {name: each.detach().contiguous() for name, each in weights.items()}
        return self._layout.plan(graphs, order, computation.checkpoints, inputs, tensors)

    def load(
        self, call_graphs: CallGraphs, tensors: dict[str, Tensor], call_plan: CallPlan, /
    ) -> LoadedProgram:
        graphs, plan = call_graphs.native, call_plan.document
        try:
            self.runner = self.runner or self._join()
        except BaseException:
            self._stop()
            raise
        loaded = Loaded(self, self.runner.load(graphs, tensors, plan))
        self.everywhere(lambda runner: None, RunnerFollower.load, loaded.number, graphs, tensors, plan)
        return loaded

    def number_for(self, owner: object) -> int:
        """Returns a number for the followers' part of ``owner``. They forget it once ``owner`` is freed."""
        number = next(_numbers)
        if self._followers is not None:
            weakref.finalize(owner, self._dropped.append, number)
        return number

    def everywhere(
        self,
        local: Callable[[_native.Runner], _R],
        command: Callable[Concatenate[RunnerFollower, _P], _R],
        *args: _P.args,
        **kwargs: _P.kwargs,
    ) -> list[_R]:
        """Runs ``local`` here and ``command`` in the followers, and returns the results by process."""
        assert self.runner is not None
        try:
            if self._followers is not None:
                if dropped := [self._dropped.popleft() for _ in range(len(self._dropped))]:
                    self._followers.send(RunnerFollower.forget, dropped)
                self._followers.ask(command, *args, **kwargs)
            sent_at = time.monotonic()
            try:
                found: list[_R | Error] = [local(self.runner)]
            except Error as error:
                if is_process_loss(error):
                    raise
                found = [Error(error.message, code=error.code)]
            if self._followers is not None:  # they get the timeout, plus this process's own time
                limit_s, own_s = self._layout.timeout_s, time.monotonic() - sent_at
                found += self._followers.replies(None if limit_s is None else limit_s + own_s)
        except BaseException:  # Ctrl-C too: the processes would no longer agree on what comes next
            self._stop()
            raise
        for failure in (each for each in found if isinstance(each, Error)):
            # The parts of a sequence wait for each other, so a failure has ended their world.
            if is_process_loss(failure) or self._layout.parallel.get("split") == "sequence":
                self._stop()
            raise Error(failure.message, code=failure.code)
        return [each for each in found if not isinstance(each, Error)]

    def _stop(self) -> None:
        followers, self._followers, self._outboxes = self._followers, None, []
        self.generation += 1
        if followers is not None:
            followers.stop()
        self.runner = None

    def return_weights(self) -> None:
        if self._weights is not None:
            self._weights.move_back()

    def close(self) -> None:
        if not self.why_unavailable():
            with self.lock:
                self.is_closed, self._weights = True, None
                self._stop()
            torch.set_num_threads(torch.get_num_threads())  # ranks set the default of new threads to 1


class Loaded:
    """A program on the workers."""

    def __init__(self, workers: Workers, native: _native.Program) -> None:
        self.workers, self.native = workers, native
        self.number, self._generation = workers.number_for(self), workers.generation

    @property
    def is_usable(self) -> bool:
        return self._generation == self.workers.generation

    def start(
        self, tensors: dict[str, Tensor], inputs: list[Tensor], seed: int, max_filled: int | None
    ) -> "Pending":
        return Pending(self, tensors, inputs, seed, max_filled)


class Pending:
    """A ``PendingCall`` on threads and local processes."""

    def __init__(
        self,
        program: Loaded,
        tensors: dict[str, Tensor],
        inputs: list[Tensor],
        seed: int,
        max_filled: int | None,
    ) -> None:
        self._workers, self.runs_on_caller = program.workers, program.native.runs_on_caller()
        self._native = _native.Call(program.native, tensors, inputs, [], seed, max_filled)
        self.sizes, self._number = self._native.sizes, self._workers.number_for(self)
        self._start: _Start | None = (program.number, tensors, inputs, self.sizes, seed)
        self.traces: list[object] = []
        self.lanes: Mapping[int, Lane] = {}

    def run(self, phase: _native.Phase, gradients: list[list[Tensor | None]]) -> _native.Result:
        """Runs a phase in all processes. Of its result, only the weights' gradients outlast the next one."""
        start, self._start = self._start, None
        replies = self._workers.everywhere(
            lambda runner: _run_phase(runner, self._native, phase, gradients),
            RunnerFollower.run,
            self._number,
            start,
            phase,
            gradients,
        )
        results, self.traces = [result for result, _ in replies], [trace for _, trace in replies]
        result = _native.join_results(results) if len(results) > 1 else results[0]
        self._workers.warn_of_codec(result.codec_warning)
        return result
