"""One call of a converted module: its passes on the workers, and their repetition where needed."""

import contextlib
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar, cast

import torch
from torch import Tensor

from ... import _torch
from ..._convert.calls.graphs import CallResult
from ..._convert.calls.views import Leaf
from ..._convert.check import reference
from ..._convert.ir import half, sizes
from ..._convert.ir.graph import Value
from ..._convert.masks import with_full_masks_on_host
from ..._convert.module import autocast, state
from ..._convert.module.copies import contiguous_clones
from ..._convert.module.modes import plain_operators
from ..._errors import Error, invalid
from ..._native import Phase
from ..._remote.handle import Handle
from ..._remote.tensor import fetched
from ..._script.devices import device_among, leaves_autocast, moved
from ..._system.openmp import end_own_team
from ..ddp.distributed import is_in_backward
from ..growth import UNKNOWN_GROWTH, CallGrowth
from ..layout import CallPlan
from ..reporting.timeline import PhaseTrace
from ..workers.accumulation import Accumulation, SummedCall
from ..workers.base import PendingCall
from ..workers.placed_calls import GradientSum, PlacedCall
from . import nodes, sample_order
from .deferred import DeferredTensor, Forward, take_view
from .variant import PlannedProgram, Variant, is_fatal

if TYPE_CHECKING:  # a run on one host does not load it
    from ..workers.placed import PlacedWorkers

Values = dict[Value, Tensor]
_LARGE_BYTES = 1 << 20
_CANNOT_DELAY = (
    "gradients cannot be delayed for a call with float16, with inputs that need gradients, with hooks on its "
    "weights, with weights that were frozen since, or with create_graph=True; leave out the schedule"
)
_R = TypeVar("_R")
_Saved = tuple[PlannedProgram, PendingCall]


def _contiguous_alias(tensor: Tensor) -> Tensor:
    return (tensor.alias() if isinstance(tensor, Handle) else tensor.detach()).contiguous()


class ConvertedCall:
    """Runs one call forward and backward on the workers.

    It keeps its inputs, its seed and the buffers' old values, so that it can run again with equal results.
    """

    plan: CallPlan

    def __init__(
        self,
        variant: Variant,
        inputs: list[Tensor],
        tensors: dict[str, Tensor],
        symbols: dict[str, int],
        seed: int,
    ) -> None:
        self.variant, self._own, self._symbols, self._seed = variant, tensors, symbols, seed
        self._trace = trace = variant.computation.trace
        if not variant.runtime.layout.is_placed and any(
            isinstance(each, Handle) for each in tensors.values()
        ):
            raise invalid("it shares weights with a model on other hosts; pass it the same hosts")
        gpus = variant.runtime.layout.gpus
        self._device = self._output_device = device_among([*tensors.values(), *(inputs if gpus else ())])
        if gpus and not variant.is_block and len(inputs) > 1:  # the first is a counter
            self._output_device = device_among(inputs)
        self._widens = leaves_autocast(self._output_device)
        self._is_on_gpu = self._device.type != "cpu" or variant.runtime.workers.has_gpus
        self._draws_on_gpu = trace.draws and self._is_on_gpu
        self._streams = [torch.accelerator.current_stream(gpu) for gpu in gpus]
        given = reference.given_values(trace, inputs, self._own, self._seed)
        # The script may refill its batch before the backward pass.
        self._inputs = [
            fetched(tensor.detach()).clone(memory_format=torch.contiguous_format) for tensor in inputs
        ]
        # Writing into an input, as `x += block(x)` does, would also change its history.
        for value, copy in zip(trace.inputs, self._inputs, strict=True):
            if value in trace.differentiated and not given[value].is_leaf:
                given[value] = nodes.Substitute.apply(given[value], copy)
        if self._is_on_gpu:
            self._inputs = with_full_masks_on_host(variant.computation.header["inputs"], self._inputs)
        self.leaves = {value: given[value] for value in variant.leaves}
        old = contiguous_clones({name: self._own[name].detach() for name in trace.updates if name in tensors})
        self._tensors = {
            name: old[name] if name in old else _contiguous_alias(tensor) for name, tensor in tensors.items()
        }
        self._versions = {
            name: _torch.version(tensor)
            for name, tensor in self._own.items()
            if name not in trace.updates and not tensor.is_inference()
        }
        self._seeded = variant.seeded
        self._parts: list[int] = []  # the samples of each microbatch
        self._order: Tensor | None = None  # in which they take the samples, if that is not the script's
        self._normalized: list[int] = []  # the samples of each group that batch norm normalizes
        self._saved: _Saved | None = None  # until the backward pass
        self._unscaled: Values | None = None  # gradients that were computed with the model's own loss
        self._has_kept = False  # the workers have those instead, in the call of _saved
        self._holds = 0  # the pending sums that may have to repeat this call
        self._has_started = False
        self._growth: CallGrowth | None = None  # of its plan, if it may have kept activations
        self._assumed_scale = 1.0  # the loss's gradient that _unscaled assumes
        self._differentiated: set[Value] = set()  # outputs whose graph the script has not retained
        self._sums: dict[str, int | str] = {}  # checksums of the module's tensors, if a repetition is likely
        self._unreachable: set[Value] = set()  # outputs whose autograd node has been freed
        self._native_flops = sizes.evaluate(variant.computation.flops, symbols)

    def run(self, finish: Callable[[Values], Values]) -> Values:
        """Returns the outputs and the buffers' new values, after ``finish`` and with autograd nodes."""
        with autocast.disabled():
            return self._run(finish)

    def plan_ahead(self) -> None:
        """Profiles, plans and loads the call's program, as its first run would."""
        deferred = self.variant.deferred(self._symbols, self._tensors)
        self.variant.program(self._seeded, deferred, self._inputs, self._tensors, self._own)

    def _run(self, finish: Callable[[Values], Values]) -> Values:
        variant = self.variant
        deferred = variant.deferred(self._symbols, self._tensors)
        values = self._repeating(lambda: self._outputs(deferred))
        variant.expects_backward = False
        if variant.is_guessing:
            self._sums = self._checksums()
        if deferred:
            forward = self._forward(deferred)
            values |= variant.deferral.defer(
                deferred, self._symbols, self._tensors, forward, self.plan.streamed
            )
        values = finish(values)
        if variant.differentiable:
            values |= nodes.connect(self, values)
        return values

    def _repeating(self, work: Callable[[], _R]) -> _R:
        """As ``Workers.repeating``, and again without kept activations if a GPU runs out of memory."""
        workers = self.variant.runtime.workers
        try:
            return workers.repeating(work)
        except torch.OutOfMemoryError:
            if self._growth is None:
                raise
            self._growth.has_failed, self._growth = True, None
        return workers.repeating(work)  # the traceback no longer holds the activations

    def views_of(self, value: Value, output: Tensor) -> Values:
        """Takes the results that are views of this output."""
        views = self.variant.views
        taken = {Leaf("output", self._trace.outputs.index(value)): output} if views else {}
        for index, view in enumerate(views):
            if view.base in taken:
                taken[Leaf("view", index)] = take_view(view, taken[view.base], self._symbols)
        return {views[leaf.key].value: tensor for leaf, tensor in taken.items() if leaf.kind == "view"}

    def _outputs(self, deferred: tuple[Value, ...]) -> Values:
        """Runs the forward passes, and the backward passes too if the loss's gradient is predictable."""
        variant, scale = self.variant, self.variant.loss_scale
        self._saved, self._has_kept = None, False
        program, pending = self._start(self._seeded, deferred)
        graphs, self.plan = program.graphs, program.plan
        if not is_in_backward():
            variant.repeat_check(graphs, self._inputs, self._tensors, self._symbols)
        self._free_cores(pending)
        is_expected = variant.expects_backward and (not scale or scale.is_predictable)
        if variant.is_loss(self._seeded) and is_expected and not self.plan.fields.get("pending_calls"):
            if self.plan.sums_calls and isinstance(pending, PlacedCall):
                pending.keep_gradients()
                self._saved, self._has_kept = (program, pending), True
            self._assumed_scale = scale.value if scale else 1.0
            (loss,) = self._seeded
            seeds = {loss: torch.full((), self._assumed_scale, dtype=loss.dtype, device=self._device)}
            result = self._run_phase(
                pending, Phase.BOTH, graphs.split(seeds, self._parts, self._symbols, self._order)
            )
            self._unscaled = None if self._has_kept else graphs.gradients(result)
        else:
            result = self._run_phase(pending, Phase.FORWARD, [])
            self._saved = (program, pending)
        joined = graphs.join(result.outputs, self._parts, self._symbols, self._order)
        return {value: self._for_script(value, tensor) for value, tensor in joined.items()}

    def _for_script(self, value: Value, tensor: Tensor) -> Tensor:
        """Moves an output to the device of the inputs. One that may stay unread goes when it is read."""
        outputs = self._trace.outputs
        if value not in outputs or tensor.device == self._output_device:  # a buffer's new value stays too
            return tensor
        dtype = half.widened(tensor.dtype) if self._widens else tensor.dtype
        if (
            self._output_device.type != "cpu"
            or not tensor.dim()
            or value in self._seeded
            or len(outputs) == 1
        ):
            return tensor.to(self._output_device).to(dtype)
        return DeferredTensor(torch.empty(tensor.shape, dtype=dtype, device="meta"), lambda: tensor)

    def _run_phase(
        self, pending: PendingCall, phase: Phase, gradients: list[list[Tensor | None]]
    ) -> CallResult:
        runtime, start_s = self.variant.runtime, time.monotonic()
        result = pending.run(phase, gradients)
        runtime.report.timeline.add(
            PhaseTrace(start_s, time.monotonic(), pending.traces, pending.lanes, self._is_on_gpu)
        )
        return result

    def _free_cores(self, pending: PendingCall) -> None:
        """Ends this thread's OpenMP team, which would spin on the cores that the workers need."""
        if not pending.runs_on_caller and not self._is_on_gpu:
            end_own_team()

    def _forward(self, wanted: Sequence[Value]) -> Forward:
        """Returns a function that computes ``wanted`` in Python, without keeping this call alive."""
        trace, inputs, seed, symbols, parts = (
            self._trace,
            self._inputs,
            self._seed,
            self._symbols,
            self._normalized,
        )
        streams = bool(self.plan.streamed)
        return lambda tensors: reference.evaluate(
            trace, wanted, reference.given_values(trace, inputs, tensors, seed), symbols, parts, streams
        )

    def _start(
        self, seeded: frozenset[Value], deferred: tuple[Value, ...]
    ) -> tuple[PlannedProgram, PendingCall]:
        """Creates the call on the workers. A repetition must keep the microbatches that affect its values."""
        program = self.variant.program(seeded, deferred, self._inputs, self._tensors, self._own)
        if not self._has_started:  # the first plan may have moved the weights
            self._tensors = self.variant.runtime.workers.for_passes(self._tensors, self._own)
            self._has_started = True
        mixes, normalizes_parts = program.graphs.mixes_samples, program.plan.normalizes_parts
        # A GPU draws its random numbers per microbatch.
        drawn = sum(map(bool, self._parts)) if self._draws_on_gpu else 0
        earlier = drawn or (len(self._normalized) if mixes and normalizes_parts else 0)
        pending = program.loaded.start(self._tensors, self._ordered(program), self._seed, earlier or None)
        self._claim_memory(pending, program.plan.growth if seeded else None)
        filled = [samples for samples in pending.sizes if samples]
        if len(filled) < drawn:
            raise Error("its repetition would have fewer microbatches", code="unsupported")
        normalized = filled if normalizes_parts else [self._symbols["B"]]
        if mixes and self._normalized not in ([], normalized):
            raise Error("its repetition would normalize other microbatches", code="unsupported")
        self._parts, self._normalized = pending.sizes, normalized
        return program, pending

    def _ordered(self, program: PlannedProgram) -> list[Tensor]:
        """Returns the inputs in an order in which the samples with equal beginnings share a microbatch."""
        is_divided = program.graphs.may_reorder and program.plan.divides_batch
        self._order = sample_order.grouped(self._inputs, self._trace.inputs) if is_divided else None
        return sample_order.reordered(self._inputs, self._trace.inputs, self._order)

    def _claim_memory(self, pending: PendingCall, growth: CallGrowth | None) -> None:
        """A call without a ``growth`` keeps nothing, but a larger one may need what others have kept."""
        runtime, flops = self.variant.runtime, self._native_flops
        if growth is not None:
            least, most = pending.live_shares()
            factor = growth.note(least * flops, most * flops, runtime.workers.has_optimizer_state)
            self._growth = growth if factor < UNKNOWN_GROWTH else None
            pending.claim_spare_memory(factor)
            runtime.other_calls = runtime.other_calls or CallGrowth()
        elif runtime.other_calls and runtime.other_calls.note(flops, flops, True) > 1:
            pending.claim_spare_memory(UNKNOWN_GROWTH)

    def add_to_pending(self, seeds: Values, keeps_graph: bool, accumulates: Callable[[], bool]) -> bool:
        """Leaves the weights' gradients with the workers, if it can. Otherwise ``backward`` must follow.

        The backward pass ``accumulates`` if its only effect would be to add to every leaf's ``.grad``.
        """
        runtime = self.variant.runtime
        if not runtime.layout.is_placed or runtime.workers.why_unavailable():
            return False
        workers = cast("PlacedWorkers", runtime.workers)
        accumulation = workers.accumulation
        if not (self.plan.sums_calls or accumulation.delays) or not accumulates():
            return False
        is_plain = not torch.is_grad_enabled() and all(map(_torch.has_storage, seeds.values()))
        if not (self.plan.sums_calls and is_plain and all(map(nodes.is_unobserved, self.leaves.values()))):
            if accumulation.delays:
                raise Error(_CANNOT_DELAY, code="unsupported", key="parallel.schedule")
            return False
        seeds = {value: seed.to(value.dtype, copy=True) for value, seed in seeds.items()}
        with workers.lock, autocast.disabled():
            if not accumulation.accepts(self._weights_with_gradients(seeds)):
                return False
            workers.repeating(lambda: self._add_to(accumulation, seeds))
        if not keeps_graph:
            self._differentiated.update(seeds)
        return True

    def _weights_with_gradients(self, seeds: Values) -> dict[str, Tensor]:
        reached = set(self.variant.reached(self.leaves, seeds))
        return {name: self.leaves[value] for name, value in self._trace.sources.items() if value in reached}

    def _add_to(self, accumulation: Accumulation, seeds: Values) -> None:
        saved, _, has_kept = self._begin_backward(seeds)
        if saved is None:
            saved = self._start_again(frozenset(seeds))
            self._run_phase(saved[1], Phase.FORWARD, [])
        program, pending = saved
        assert isinstance(pending, PlacedCall)
        self.variant.seeded = frozenset(seeds)
        self._holds += 1
        if accumulation.delays:  # its passes read copies of the weights
            self._versions = {}
        show = None if has_kept else self.variant.runtime.report.timeline.adding_later(pending.lanes)
        summed = SummedCall(lambda tensors: self._repeat(seeds, tensors), self._release, show)
        gradients = [] if has_kept else program.graphs.split(seeds, self._parts, self._symbols, self._order)
        scale = float(*seeds.values()) if has_kept else 1.0
        accumulation.add(pending, self._weights_with_gradients(seeds), gradients, scale, summed)

    def _repeat(self, seeds: Values, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        """Computes the gradients of a pending backward pass again, by the names of the weights.

        The ``tensors`` have the values that its own had then.
        """
        with (
            plain_operators(),
            state.patched(self, "_differentiated", set()),
            state.patched(self, "_tensors", tensors),
            state.patched(self, "_versions", {}),
            state.patched(self, "_sums", {}),
        ):
            found = self.backward(seeds, keeps_graph=True)
        return {name: found[value] for name, value in self._trace.sources.items() if value in found}

    def _release(self) -> None:
        self._holds -= 1
        self.free()

    def backward(self, seeds: Values, keeps_graph: bool) -> Values:
        """Returns the leaves' gradients, given ``seeds``, the gradients of some outputs."""
        seeds = {value: seed.to(value.dtype) if self._widens else seed for value, seed in seeds.items()}
        with contextlib.ExitStack() as stack:
            for stream in self._streams:  # autograd restores that of one GPU at most
                stack.enter_context(stream)
            return self._backward(seeds, keeps_graph)

    def _backward(self, seeds: Values, keeps_graph: bool) -> Values:
        variant = self.variant
        if torch.is_grad_enabled():
            gradients = self.repeat_in_python(seeds, [], "create_graph=True differentiates its backward pass")
        elif not all(map(_torch.has_storage, seeds.values())):
            gradients = self.repeat_in_python(seeds, [], "it gets a sparse or batched gradient")
        elif reason := variant.runtime.workers.why_unavailable():
            gradients = self.repeat_in_python(seeds, [], reason)
        else:
            try:
                with variant.runtime.workers.lock, autocast.disabled():
                    gradients = self._repeating(lambda: self._backward_natively(seeds))
            except Error as error:
                # An operator has failed on these values. PyTorch then raises its own error.
                is_bad_value = error.code == "invalid-argument" and not is_fatal(error)
                if error.code != "unsupported" and not is_bad_value:
                    raise
                gradients = self.repeat_in_python(seeds, [], error.message)
        if self._streams:
            devices = {value: leaf.device for value, leaf in self.leaves.items()}
            gradients = {value: each.to(devices.get(value)) for value, each in gradients.items()}
        if not keeps_graph:
            self._differentiated.update(seeds)
            self._saved = self._unscaled = None
            self.free()
        return gradients

    def free(self, *unreachable: Value) -> None:
        """Frees the batch and the weights once no output can be differentiated any more."""
        self._unreachable.update(unreachable)
        left = set(self.variant.differentiable) - self._unreachable
        is_used_up = all(self.variant.share_activations([value], self._differentiated) for value in left)
        if is_used_up and not self._holds:
            self._inputs, self._tensors, self._own, self.leaves = [], {}, {}, {}

    def _begin_backward(self, seeds: Values) -> tuple[_Saved | None, Values | None, bool]:
        """Checks a backward pass, and takes what the forward pass has left for it.

        That is the call on the workers, gradients that were computed in advance, and whether the workers have
        kept those instead.
        """
        variant, seeded = self.variant, frozenset(seeds)
        saved, unscaled = (self._saved, self._unscaled) if seeded == self._seeded else (None, None)
        if variant.loss_scale and variant.is_loss(seeded):
            variant.loss_scale.note(float(*seeds.values()))
            unscaled = unscaled if variant.loss_scale.value == self._assumed_scale else None
        saved = saved if saved is not None and saved[0].loaded.is_usable else None
        has_kept = saved is not None and self._has_kept
        has_activations = saved is not None and saved[0].plan.fields["recompute"] == "none"
        self._check(seeds, repeats=unscaled is None and not has_kept and not has_activations)
        self._saved = self._unscaled = None
        variant.deferral.before_update()
        variant.expects_backward, variant.is_guessing = True, False
        return saved, unscaled, has_kept

    def _start_again(self, seeded: frozenset[Value]) -> _Saved:
        is_usual = seeded == self.variant.seeded
        return self._start(seeded, self.variant.deferred(self._symbols, self._tensors) if is_usual else ())

    def _backward_natively(self, seeds: Values) -> Values:
        variant, seeded = self.variant, frozenset(seeds)
        saved, unscaled, has_kept = self._begin_backward(seeds)
        if saved is not None and has_kept:
            assert isinstance(saved[1], PlacedCall)
            total = GradientSum(saved[1])
            total.add(saved[1], [], float(*seeds.values()))
            return saved[0].graphs.gradients(total.take())
        if unscaled is not None and variant.loss_scale:
            return unscaled
        if unscaled is not None:
            (scale,) = seeds.values()
            if unscaled and not scale.is_cpu:  # reading it would wait for the GPU
                for device in {each.device for each in unscaled.values()}:
                    own = [each for each in unscaled.values() if each.device == device]
                    _torch.foreach_mul_(own, scale.to(device))
            elif unscaled and float(scale) != 1:
                _torch.foreach_mul_(list(unscaled.values()), float(scale))
            return unscaled
        if saved is not None:
            (program, pending), phase = saved, Phase.BACKWARD
        else:
            (program, pending), phase = self._start_again(seeded), Phase.BOTH
        variant.seeded = seeded
        self._free_cores(pending)
        result = self._run_phase(
            pending, phase, program.graphs.split(seeds, self._parts, self._symbols, self._order)
        )
        return program.graphs.gradients(result)

    def _checksums(self) -> dict[str, int | str]:
        """Leaves out codes, which never change, and large frozen weights, which may not fit in memory."""
        trained = self.variant.computation.trained
        return {
            name: tensor.held.writes if isinstance(tensor, Handle) else str(tensor.sum().item())
            for name, tensor in self._tensors.items()
            if not self._trace.sources[name].encoding and (name in trained or tensor.nbytes < _LARGE_BYTES)
        }

    def _check(self, seeds: Values, repeats: bool) -> None:
        """Raises where autograd does, or where repeating the forward pass would give other values."""
        variant = self.variant
        if variant.share_activations(seeds, self._differentiated):
            raise RuntimeError(
                "Trying to backward through the graph a second time, but its saved activations are freed; "
                "pass retain_graph=True the first time"
            )
        changed = [name for name, old in self._versions.items() if _torch.version(self._own[name]) != old]
        if repeats and self._sums:  # PyTorch does not count writes through .data
            # The two kinds of checksum cannot be compared, for a weight that has moved meanwhile.
            differing = self._checksums().items() - self._sums.items()
            changed += [name for name, now in differing if type(now) is type(self._sums.get(name))]
        for name in changed:
            if variant.reads(self._trace.sources[name], seeds, repeats):
                raise RuntimeError(
                    "one of the variables needed for gradient computation has been modified by an inplace "
                    f"operation: '{name}' changed between the call of the model and its backward pass"
                )

    def _evaluate(self, wanted: Sequence[Value], given: Values, parts: Sequence[int]) -> list[Tensor]:
        """Computes ``wanted`` on the CPU, whose operators the trace holds, and moves it to the device."""
        found = reference.evaluate(self._trace, wanted, moved(given, "cpu"), self._symbols, parts)
        return moved(found, self._output_device)

    def repeat_in_python(self, seeds: Values, stops: Sequence[Value], reason: str) -> Values:
        """Repeats the forward pass in PyTorch, and returns the gradients of the leaves and of ``stops``.

        ``stops`` are outputs through which no gradient flows further. ``reason`` is for the report.
        """
        self._check(seeds, repeats=True)
        if self._draws_on_gpu:
            raise Error(
                f"{reason}, which needs the call's random draws again, and those of a GPU cannot be "
                "repeated; call millrace.release(model) first",
                code="unsupported",
            )
        report, path, start = self.variant.runtime.report, self.variant.path, time.perf_counter()
        is_released = self.variant.runtime.workers.is_closed
        if not is_released:
            report.check_fallback(path, reason)
        creates_graph, parts = torch.is_grad_enabled(), self._normalized or [self._symbols["B"]]
        with torch.enable_grad(), autocast.disabled():
            given = reference.given_values(self._trace, self._inputs, self._tensors, self._seed)
            ends = {value: nodes.Substitute.apply(leaf, given[value]) for value, leaf in self.leaves.items()}
            ends |= zip(
                stops,
                self._evaluate(stops, given | ends, parts),
                strict=True,
            )
            ends = {value: tensor.view_as(tensor) for value, tensor in ends.items()}
            outputs = self._evaluate(list(seeds), given | ends, parts)
            found = torch.autograd.grad(
                outputs,
                list(ends.values()),
                moved(list(seeds.values()), self._output_device),
                create_graph=creates_graph,
                allow_unused=True,
            )
        report.count_repeated(self._native_flops)
        self._native_flops = 0
        if not is_released:
            self.variant.note_repetition(reason)
            report.fallback(path, reason, time.perf_counter() - start)
        return {value: gradient for value, gradient in zip(ends, found, strict=True) if gradient is not None}
