"""A conversion in use: its programs, and what earlier calls showed about the script."""

import functools
import operator
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from ... import _native
from ..._convert.calls.checks import check_graphs
from ..._convert.calls.computation import Computation
from ..._convert.calls.graphs import CallGraphs
from ..._convert.calls.views import ResultView
from ..._convert.capture import extensions
from ..._convert.check.repeats import Repeats, find_mismatch
from ..._convert.driver import converting, deleting_on_mismatch
from ..._convert.ir import half
from ..._convert.ir.graph import Value, carries_gradient, dependents, needed
from ..._convert.module.elsewhere import with_examples
from ..._convert.rejection import rejecting_failures
from ..._errors import Error
from ..._launch.hosts import in_phase
from ..._remote.handle import Handle
from ..._script.devices import device_among
from ..growth import CallGrowth
from ..layout import CallPlan, Layout
from ..reporting.report import Report
from ..workers.base import LoadedProgram, Workers
from .deferred import Deferral

_Outputs = tuple[frozenset[Value], tuple[Value, ...]]  # those that are seeded, and those that are deferred
_MAX_CHAINS, _RECENT_CALLS = 128, 32
_FIRST_PYTHON_CALLS = 256
_FATAL_CODES = ("peer-lost", "timeout", "out-of-memory", "no-space", "bad-file")
_AVERAGING = {"div", "mean", "neg", "sum"}
_NO_INTEGERS = 'kernels="int8" has no effect, because it has no quantized weights; pass quantize="nf4"'
_MAX_CHANGES, _RECENT_SCALES = 8, 64


class Chains:
    """The recently used chains of blocks.

    Dropping unlike blocks at random gives a new chain in most calls. Then blocks stop forming chains.
    """

    def __init__(self) -> None:
        self.are_formed = True
        self.variants: dict[Hashable, Variant] = {}  # the most recently used last
        self._had_new = deque([False], maxlen=_RECENT_CALLS)

    def start_call(self) -> None:
        self.are_formed &= 2 * sum(self._had_new) < _RECENT_CALLS
        self._had_new.append(False)

    def find(self, key: Hashable, build: Callable[[], "Variant"]) -> "Variant":
        self._had_new[-1] |= key not in self.variants
        self.variants[key] = self.variants.pop(key) if key in self.variants else build()
        if len(self.variants) > _MAX_CHAINS:
            del self.variants[next(iter(self.variants))]
        return self.variants[key]


class LossScale:
    """Predicts the gradient of a loss, for a backward pass that runs before the script calls ``backward``.

    In float16, what underflows or overflows depends on that factor, so the pass must use the very one that
    a ``GradScaler`` will supply. It changes rarely, and then the pass is repeated.
    """

    def __init__(self) -> None:
        self.value = 1.0
        self._changes = deque[bool](maxlen=_RECENT_SCALES)

    @property
    def is_predictable(self) -> bool:
        return sum(self._changes) < _MAX_CHANGES

    def note(self, value: float) -> None:
        self._changes.append(value != self.value)
        self.value = value


@dataclass
class Runtime:
    layout: Layout
    workers: Workers
    report: Report
    chains: Chains = field(default_factory=Chains)
    mismatch: str = ""  # a difference from PyTorch that a repeated check found; all calls then run in Python
    other_calls: CallGrowth | None = None  # those that keep no activations, once some call may

    def cpu_share(self, device: torch.device) -> float:
        """Returns the script's CPU's share of a call whose weights report this device."""
        return self.workers.script_share if device.type == "cpu" else 0.0

    def repeat_check(self, path: str, compare: Callable[[], None]) -> None:
        self.report.timeline.note_extra_work()
        with in_phase(self.report.hosts, "comparing the model with PyTorch"):
            reason = find_mismatch(compare)
        if reason:
            self.report.check_fallback(path, reason)
            self.report.mismatch(path, reason)
            self.mismatch = reason
            raise Error(reason, code="internal")


def is_fatal(error: Error) -> bool:
    """Whether to raise the error, because running the call in Python would only hide it."""
    return error.key is not None or error.code in _FATAL_CODES


@dataclass
class PlannedProgram:
    graphs: CallGraphs
    plan: CallPlan
    loaded: LoadedProgram


class Variant:
    """Keeps the programs of a conversion: one for each set of outputs that get a gradient, or are ``seeded``.

    Only the backward pass shows which those are, so a call expects what the last one had. ``leaves`` are the
    inputs and tensors that may get a gradient, and ``upstream`` the results that each output depends on.
    """

    def __init__(self, runtime: Runtime, path: str, computation: Computation, is_block: bool) -> None:
        self.runtime, self.path, self.computation, self.is_block = runtime, path, computation, is_block
        self.why_undivided = computation.why_undivided or None  # "" once ``check_division`` finds none
        self.is_faster = False  # the workers were timed, and beat Python
        self.skips_profile = False  # in the module's first call
        self.ends_chain = self.runs_at_once = False
        trace = computation.trace
        sources = [*trace.differentiated, *(trace.sources[name] for name in computation.trained)]
        self._bits = {value: 1 << index for index, value in enumerate(sources)}
        self._of_sources = (1 << len(sources)) - 1
        reach = dict(self._bits)  # the bits of the values that a value's gradient flows through
        for node in filter(carries_gradient, trace.nodes):
            if inherited := _union(reach.get(value, 0) for value in node.inputs):
                for value in node.results:
                    reach[value] = inherited | self._bits.setdefault(value, 1 << len(self._bits))
        flags = zip(trace.outputs, computation.differentiable, strict=True)
        self._reach = {value: reach[value] for value, flag in flags if flag and value in reach}
        self.differentiable = list(self._reach)
        self.leaves = self.reached(sources, self.differentiable)
        self.views: list[ResultView] = trace.structure.memory.views if trace.structure else []
        results = [*self.differentiable, *(view.value for view in self.views if view.value in reach)]
        self.upstream = {
            value: [other for other in self.reached(results, [value]) if other is not value]
            for value in self.differentiable
        }
        self.seeded = frozenset(self._likely_seeded())
        self.expects_backward = True
        self.loss_scale = LossScale() if half.has_float16(trace) else None
        self.is_guessing = len(self.differentiable) > 1  # until the first backward pass
        self.deferral = Deferral(computation, runtime.workers, runtime.layout.is_placed, not self.seeded)
        self.blocks: list[Variant] = []  # its parts, if this is a chain
        self._repeats = Repeats(trace, [trace.sources[name] for name in computation.trained])
        self._repeated_for, self._python_calls, self._pause = "", 0, _FIRST_PYTHON_CALLS
        self._graphs: dict[_Outputs, CallGraphs | Error] = {}
        self._programs: dict[_Outputs, PlannedProgram] = {}

    def _likely_seeded(self) -> list[Value]:
        """Guesses the output that the script differentiates: a loss, or else the first.

        A model that returns its loss's terms too does so for a script that weights them, as TRL's do.
        """
        first = sorted(self.differentiable, key=lambda value: value.shape != ())[:1]
        trace, averaged = self.computation.trace, set(first)
        for node in reversed(trace.nodes):
            if node.name in _AVERAGING and node.results[0] in averaged:
                averaged.update(node.inputs)
        for terms in self.upstream[first[0]] if first else ():
            if terms.shape and terms in averaged and terms in self._reach:
                nodes = needed(trace.nodes, first, {terms}.__contains__)
                if all(node.name in _AVERAGING for node in nodes if node.results[0] in self._bits):
                    return [terms]
        return first

    def note_repetition(self, reason: str) -> None:
        """Sends the next calls straight to Python after one was repeated there, twice as many each time."""
        for variant in (variant for variant in self.blocks or [self] if not variant._python_calls):
            variant._repeated_for, variant._python_calls = reason, variant._pause
            variant._pause *= 2

    def take_python_call(self) -> str:
        """Counts a call, and returns the reason if ``note_repetition`` has sent it to Python."""
        if not self._python_calls:
            return ""
        self._python_calls -= 1
        return self._repeated_for

    def repeat_check(
        self,
        graphs: CallGraphs,
        inputs: Sequence[Tensor],
        tensors: dict[str, Tensor],
        symbols: Mapping[str, int],
    ) -> None:
        """Counts a call of these graphs, and compares them with the trace if that is due."""

        def compare() -> None:
            trained = self.computation.trained
            with deleting_on_mismatch(self.computation.key), converting():
                check_graphs(graphs, with_examples(inputs), with_examples(tensors), trained, self.seeded, at)

        if at := self._repeats.count_call(
            symbols, lambda: self.runtime.cpu_share(device_among(tensors.values()))
        ):
            self.runtime.repeat_check(self.path, compare)

    def reached(self, values: Iterable[Value], outputs: Iterable[Value]) -> list[Value]:
        """Returns those of ``values`` that the outputs' gradients flow to."""
        reach = _union(self._reach[output] for output in outputs)
        return [value for value in values if reach & self._bits[value]]

    def reads(self, source: Value, outputs: Collection[Value], repeats: bool) -> bool:
        """Whether the outputs' backward pass may read ``source``, or their forward pass if it ``repeats``."""
        nodes = needed(self.computation.trace.nodes, outputs)
        views = dependents(nodes, [source], lambda node: node.op.is_view)
        results = [value for node in nodes if not views.isdisjoint(node.inputs) for value in node.results]
        return bool(results if repeats else self.reached(self._bits.keys() & results, outputs))

    def share_activations(self, outputs: Iterable[Value], others: Iterable[Value]) -> bool:
        ours, theirs = (_union(self._reach[value] for value in values) for values in (outputs, others))
        return bool(ours & theirs & ~self._of_sources)

    def is_loss(self, seeded: frozenset[Value]) -> bool:
        """Whether the gradients can be computed in advance, and then scaled or found to be right."""
        is_number = all(value.shape == () and value.dtype.is_floating_point for value in seeded)
        return len(seeded) == 1 and is_number and self.computation.is_linear

    def deferred(self, symbols: Mapping[str, int], tensors: dict[str, Tensor]) -> tuple[Value, ...]:
        """Returns the outputs to compute only if they are read."""
        # A key-value cache would otherwise cross every link.
        crosses_links = self.runtime.layout.is_placed and not self.is_block
        if crosses_links or self.is_loss(self.seeded):
            return self.deferral.choose(symbols, tensors, self.seeded)
        return ()

    def check_division(
        self, inputs: Sequence[Tensor], tensors: dict[str, Tensor], symbols: Mapping[str, int]
    ) -> None:
        detached = {name: tensor.detach() for name, tensor in tensors.items()}
        graphs = self._checked(
            self.seeded, self.deferred(symbols, detached), [each.detach() for each in inputs], detached
        )
        self.why_undivided = graphs.manifest["whole_batch"]

    def _checked(
        self,
        seeded: frozenset[Value],
        deferred: tuple[Value, ...],
        inputs: Sequence[Tensor],
        tensors: dict[str, Tensor],
    ) -> CallGraphs:
        computation, key = self.computation, (seeded, deferred)
        if key not in self._graphs:
            outputs = [value for value in computation.trace.outputs if value not in deferred]
            outputs = list(dict.fromkeys([*outputs, *computation.trace.updates.values()]))
            splits = self.runtime.layout.parallel.get("split") == "sequence"
            self.runtime.workers.before_kernels()
            try:
                with rejecting_failures():
                    self._graphs[key] = built = computation.graphs(
                        outputs, seeded, with_examples(inputs), with_examples(tensors), splits
                    )
                if self.runtime.layout.processes > 1 or self.runtime.layout.is_placed:
                    extensions.reject_in_other_processes(built.manifest)
            except Error as error:
                if error.code != "unsupported":
                    raise
                self._graphs[key] = Error(error.message, code=error.code)
        graphs = self._graphs[key]
        if isinstance(graphs, Error):
            raise Error(graphs.message, code=graphs.code)
        return graphs

    def program(
        self,
        seeded: frozenset[Value],
        deferred: tuple[Value, ...],
        inputs: Sequence[Tensor],
        tensors: dict[str, Tensor],
        weights: Mapping[str, Tensor],
    ) -> PlannedProgram:
        """``tensors`` are the call's aliases or copies of the module's ``weights``."""
        computation, runtime, key = self.computation, self.runtime, (seeded, deferred)
        graphs = self._checked(seeded, deferred, inputs, tensors)
        program = self._programs.get(key)
        if program is None or not program.plan.suits(inputs) or not program.loaded.is_usable:
            order = "1f1b" if self.is_loss(seeded) else "gpipe" if seeded else None
            try:
                with rejecting_failures():
                    plan = (
                        runtime.layout.unprofiled_plan(
                            graphs, order, computation.checkpoints, len(inputs[0]), tensors
                        )
                        if self.skips_profile
                        else runtime.workers.plan(graphs, order, computation, inputs, weights)
                    )
                    tensors |= {  # the plan may have moved them, and the aliases would be a second copy
                        name: each.detach().contiguous()
                        for name, each in weights.items()
                        if each.device != tensors[name].device and name not in computation.trace.updates
                    }
                    tensors |= {  # these weights are ordinary again, and no handle would see a write to them
                        name: each.current()
                        for name, each in tensors.items()
                        if isinstance(each, Handle) and each.held.device.link is None
                    }
                    _native.return_freed_memory()  # of converting and profiling
                    loaded = runtime.workers.load(graphs, tensors, plan, weights)
            except Error as error:
                if error.code in ("unsupported", "internal") and not is_fatal(error):  # it would fail again
                    self._graphs[key] = Error(error.message, code=error.code)
                raise
            if seeded and plan.growth is None and runtime.layout.may_use_spare_memory(plan):
                plan.growth = CallGrowth()
            program = self._programs[key] = PlannedProgram(graphs, plan, loaded)
            is_plain = not self.is_block and not any(
                each.encoding for each in computation.trace.weight_values
            )
            if runtime.layout.wants_integers and is_plain:
                runtime.report.warn_once(self.path, _NO_INTEGERS)
            runtime.report.planned(self.path, graphs, plan, self.is_block)
        return program


def _union(masks: Iterable[int]) -> int:
    return functools.reduce(operator.or_, masks, 0)
