"""Compares a step's graphs, run by the native interpreter, with autograd and with the eager module."""

import contextlib
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from ... import _native
from ..._errors import Error
from ..check import eager, reference
from ..check.check import (
    DEVICE_FACTOR,
    REPEAT_FACTOR,
    Compared,
    Mismatch,
    compare,
    compare_results,
    running_graphs,
    tolerance,
)
from ..check.for_devices import exactly
from ..check.layer_runner import LayerRunner, runner_of
from ..check.outcome import Outcome
from ..check.trials import first_usable, resized, trial_sizes, trusts_offsets, unequal_parts
from ..ir import half, sizes
from ..ir.graph import Value, needed, replay, to_json
from ..ir.model_format import (
    LayerEntry,
    Manifest,
    can_divide,
    changing_tensors,
    graphs_of,
    has_batch_norm,
    parameter_layers,
)
from ..ir.trace import Trace
from ..module import stand_ins, state
from ..passes.cuts import Layer
from ..passes.shares import MicrobatchProgram
from ..rejection import reporting_bad_batch
from .eager_run import add_gradients, run_eagerly
from .task import StepTask


def _layer_form(layer: Layer, entry: LayerEntry, program: MicrobatchProgram) -> str:
    """Returns a text that is equal for layers that differ only in the names and values of their tensors."""
    graphs = [*graphs_of(entry), to_json(layer.unfused, layer.results, layer.given_names(program))]
    held = [f"tensor.{name}" for name in (*entry["parameters"], *entry["buffers"])]
    numbers: dict[str, int] = {}
    text = re.sub(
        r'"tensor\.([^"]*)"',
        lambda found: str(numbers.setdefault(found[1], len(numbers))),
        json.dumps([graphs, held, entry["outputs"]]),
    )
    read = sorted(layer.reads, key=lambda name: numbers.get(name, -1))
    return text + str([(v.dtype, v.shape) for v in (*layer.previous, *map(layer.reads.__getitem__, read))])


class Checker:
    def __init__(self, task: StepTask, trace: Trace, manifest: Manifest, runner: LayerRunner) -> None:
        self._task, self._trace, self._manifest, self._runner = task, trace, manifest, runner
        self._tolerance = tolerance(trace, getattr(torch, manifest["dtype"]), widened=True)
        self._trials = list(trial_sizes(trace, trace.sizes_of(task.example), has_batch_norm(manifest)))

    def check(self, program: MicrobatchProgram, layers: Sequence[Layer]) -> None:
        """Compares each layer and the whole, preferably at new sizes. Raises ``Mismatch``."""
        wanted, expected = self._choose_sizes()
        inputs, parts = self._batch(wanted), self._parts(wanted["B"])
        if self._task.training:
            self._check_layers(program, layers, inputs, wanted, parts[0])
        self._check_whole(inputs, parts, expected)

    def check_whole(self) -> None:
        """Compares only the whole model, for graphs whose layers an earlier run has compared."""
        wanted, expected = self._choose_sizes()
        self._check_whole(self._batch(wanted), self._parts(wanted["B"]), expected)

    def _choose_sizes(self) -> tuple[dict[str, int], Outcome]:
        """Returns the sizes to compare at, and the reference's result there."""

        def is_informative(result: Outcome) -> bool:
            loss = result.outputs[0]
            return self._task.purpose == "predict" or bool(loss.isfinite() and loss != 0)

        wanted, expected = first_usable(
            self._trials, lambda at: self._reference(self._batch(at), self._parts(at["B"]), 0), is_informative
        )
        self._trials = [wanted]
        return wanted, expected

    def repeat(self, wanted: Mapping[str, int]) -> None:
        """Compares the whole model at these sizes. Raises ``Mismatch``."""
        self._tolerance *= REPEAT_FACTOR
        inputs, parts = self._batch(wanted), self._parts(wanted["B"])
        self._check_whole(inputs, parts, self._reference(inputs, parts, 0))

    def agrees_at_one(self, symbol: str) -> bool:
        """Returns whether the graphs are right where ``symbol`` is 1, although the model branches there."""
        if trusts_offsets(self._trace):
            return False
        wanted = {**self._trials[0], symbol: 1}
        inputs, parts = self._batch(wanted), [wanted["B"]]
        try:
            self._check_whole(inputs, parts, self._reference(inputs, parts, 0))
        except Exception:
            return False
        return True

    def _batch(self, wanted: Mapping[str, int]) -> list[Tensor]:
        return resized(self._task.example, self._trace, wanted)

    def _parts(self, count: int) -> list[int]:
        divides = self._task.training and can_divide(self._manifest)
        return unequal_parts(count, has_batch_norm(self._manifest), divides)

    def _replaying(self) -> contextlib.AbstractContextManager[object]:
        return stand_ins.loading(self._trace.tensors[name] for name in self._trace.sources)

    def _reference(self, inputs: Sequence[Tensor], parts: Sequence[int], jitter: int) -> Outcome:
        return run_eagerly(self._task, inputs, self._trace.batch_dims, parts, jitter=jitter)

    def _buffers(self) -> dict[str, Tensor]:
        names = [name for layer in self._manifest["layers"] for name in layer["buffers"]]
        return {name: stand_ins.load(self._trace.tensors[name].detach()).clone() for name in names}

    def _step(self, inputs: list[Tensor], parts: Sequence[int]) -> Outcome:
        with running_graphs():
            return self._runner.step(self._runner.microbatches(inputs, parts), self._buffers())

    def _check_whole(self, inputs: list[Tensor], parts: Sequence[int], expected: Outcome) -> None:
        actual = self._step(inputs, parts)
        if len(parts) > 1:  # batch normalization counts microbatches, and the reference counts batches
            actual.buffers = {name: each for name, each in actual.buffers.items() if each.is_floating_point()}
        self._compare(actual, expected, lambda sign: self._reference(inputs, parts, sign), self._tolerance)

    def _compare(
        self, actual: Outcome, expected: Outcome, repeat: Callable[[int], Outcome], allowed: float
    ) -> None:
        what = "its output" if self._task.purpose == "predict" else "the loss"
        layers = parameter_layers(self._manifest)
        compare_results(
            actual, expected, repeat, allowed, what, lambda n: (n.rpartition(".")[0], layers.get(n, n))
        )

    def _check_layers(
        self,
        program: MicrobatchProgram,
        layers: Sequence[Layer],
        inputs: list[Tensor],
        wanted: dict[str, int],
        count: int,
    ) -> None:
        """Compares each distinct layer with autograd, on the first ``count`` samples and random gradients.

        A layer with the graphs and the traced operators of an earlier one would only repeat that comparison
        on other values. The comparison of the whole covers its own values, and its place in the model.
        """
        trace = self._trace
        whole = wanted | {"N": wanted["B"]}
        given = {value: trace.tensors[name].detach() for name, value in trace.sources.items()}
        given |= dict(zip(trace.inputs, inputs, strict=True))
        with self._replaying():
            replay(needed(program.nodes, program.statistics), given, lambda expr: sizes.evaluate(expr, whole))
        given |= {value: given[value][:count] for value in trace.inputs if value.shape[:1] == ("B",)}
        given[trace.key] = torch.tensor([0, 0, 0, count])
        with running_graphs():
            (microbatch,) = self._runner.microbatches(inputs, [count])
        previous: list[Tensor] = []
        checked = set[str]()
        for index, layer in enumerate(layers):
            form = _layer_form(layer, self._manifest["layers"][index], program)
            with self._runner.layer(index):
                if form in checked:
                    with running_graphs(layer.name):
                        previous, _ = self._runner.native.forward(
                            index, microbatch, previous, self._buffers(), 0, 0
                        )
                else:
                    values = given | dict(zip(layer.previous, previous, strict=True))
                    previous = self._check_layer(index, layer, microbatch, values, whole | {"B": count})
            checked.add(form)

    def _check_layer(
        self,
        index: int,
        layer: Layer,
        microbatch: _native.Microbatch,
        given: dict[Value, Tensor],
        symbols: dict[str, int],
    ) -> list[Tensor]:
        entry, buffers = self._manifest["layers"][index], self._buffers()
        previous = [given[value] for value in layer.previous]
        generator = torch.Generator().manual_seed(index)
        with running_graphs(layer.name):
            outputs, saved = self._runner.native.forward(index, microbatch, previous, buffers, 0, 0)
            seeds = [
                torch.randn(output.shape, dtype=output.dtype, generator=generator)
                if kind["gradient"]
                else None
                for output, kind in zip(outputs, entry["outputs"], strict=True)
            ]
            flowing, weights = self._runner.native.backward(index, saved, seeds)
        gradients = {value: g for value, g in zip(layer.previous, flowing, strict=True) if g is not None}
        gradients |= {layer.reads[name]: gradient for name, gradient in weights.items()}

        # The reference gets PyTorch's layout. With channels-last, oneDNN can write out of bounds.
        given = given | {value: given[value].contiguous() for value in layer.previous if len(value.shape) > 3}

        def with_autograd(jitter: int) -> list[Compared]:
            leaves = {value: given[value].detach().requires_grad_() for value in gradients}
            values = given | leaves
            with torch.enable_grad(), self._replaying(), eager.jittered(jitter):
                replay(layer.unfused, values, lambda expr: sizes.evaluate(expr, symbols))
                pairs = [(values[value], seed) for value, seed in zip(layer.outputs, seeds, strict=True)]
                roots = [(root, seed) for root, seed in pairs if seed is not None and root.requires_grad]
                found: Sequence[Tensor] = ()
                if leaves:
                    tensors, cotangents = zip(*roots, strict=True)
                    found = torch.autograd.grad(tensors, list(leaves.values()), cotangents)
                results = [values[value].detach().clone() for value in layer.results]
            entries = [Compared(layer.name, "an output", str(i), result) for i, result in enumerate(results)]
            return entries + [Compared(layer.name, "a gradient", "gradients", gradient) for gradient in found]

        actual = [*outputs, *(buffers[name] for name in layer.updates), *gradients.values()]
        compare(actual, with_autograd(0), with_autograd, self._tolerance)
        return list(outputs)


class HalfChecker(Checker):
    """Checks a step that computes in 16 bits. ``ir.half`` explains the two comparisons.

    It runs the graphs in float32, with the trace in place of the eager module.
    """

    def __init__(self, task: StepTask, trace: Trace, manifest: Manifest) -> None:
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
            return run_eagerly(self._task, stored, self._trace.batch_dims, whole, jitter=jitter)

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
                add_gradients(task, found[0], result)
        return result


def checker_for(task: StepTask, trace: Trace, result: Manifest) -> Checker:
    if half.compute_dtype(trace):
        return HalfChecker(task, trace, result)
    return Checker(task, trace, result, runner_of(result, trace.tensors, task.weights))


class DeviceChecker(Checker):
    """Compares on the module's own device, where it may compute something else, or lack an operator.

    The conversion ran on host copies. ``task.model`` is on its devices again, and ``places`` are those of the
    batch's tensors.
    """

    def __init__(
        self,
        task: StepTask,
        trace: Trace,
        manifest: Manifest,
        runner: LayerRunner,
        places: list[torch.device],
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
        return _comparable(run_eagerly(self._task, placed, [], parts, jitter=jitter))


def _comparable(result: Outcome) -> Outcome:
    """Keeps the loss and the gradients, on the host and in at least float32."""
    gradients = {name: half.widened(each) for name, each in result.gradients.items()}
    return replace(result, outputs=[half.widened(result.outputs[0].cpu())], gradients=gradients, buffers={})
