"""Compares a conversion, run by the native interpreter, with autograd and with the eager module."""

import contextlib
import itertools
import json
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from ... import _native
from ..._errors import Error
from ..capture.task import Task
from ..ir import half, sizes, traits
from ..ir.graph import Value, needed, replay, to_json
from ..ir.model_format import LayerEntry, Manifest, can_divide, graphs_of, has_batch_norm, parameter_layers
from ..ir.sizes import Shape
from ..ir.trace import Trace
from ..module import stand_ins
from ..passes.cuts import Layer
from ..passes.shares import MicrobatchProgram
from ..rejection import reporting_bad_batch, unsupported
from . import eager
from .layer_runner import LayerRunner
from .outcome import Outcome, magnitude, pieces

# Relative to the largest element of a tensor or, for gradients, of the layer's gradients.
_TOLERANCE = {torch.float32: 1e-4, torch.float64: 1e-9} | {
    dtype: 2 * torch.finfo(dtype).eps for dtype in half.DTYPES
}
# A repeated check has far more samples and longer sequences, and with them longer sums.
REPEAT_FACTOR = 10
# On a device, the two sides use different kernels.
DEVICE_FACTOR = 10
_SHORT_LENGTH = 12
_SMALL_IMAGE = 65  # strides would reduce a smaller one to a pixel or two


class Mismatch(Exception):
    def __init__(self, path: str, what: str) -> None:
        super().__init__(what)
        self.path = path

    def on_device(self) -> "Mismatch":
        return Mismatch(self.path, f"on the model's device, {self}")

    @property
    def rejection(self) -> Error:
        advice = (
            "look for state or random numbers outside PyTorch, and for code that treats tracing specially"
        )
        return unsupported(self.path, f"converted, it does not compute what PyTorch does: {self}", advice)


@dataclass
class Compared:
    """One tensor of a comparison. Those of one ``group`` are measured on one scale."""

    path: str
    what: str
    group: str
    tensor: Tensor
    magnitude: float | None = None  # if ``tensor`` is a summary: the largest element of what it summarizes


def _distance(left: Tensor, right: Tensor) -> float:
    if left.shape != right.shape or left.dtype != right.dtype:
        return math.inf
    if not (left.is_floating_point() or left.is_complex()):
        left, right = left.double(), right.double()
    largest = 0.0
    for ours, theirs in zip(pieces(left), pieces(right), strict=True):
        difference = (half.widened(ours) - theirs).abs_()
        most = float(difference.max())
        if math.isnan(most):
            difference[(ours == theirs) | (ours.isnan() & theirs.isnan())] = 0
            most = float(difference.nan_to_num_(math.inf, math.inf).max())
        largest = max(largest, most)
    return largest


def compare(
    actual: Sequence[Tensor],
    expected: list[Compared],
    repeat: Callable[[int], list[Compared]],
    tolerance: float,
) -> None:
    """Raises ``Mismatch`` for a difference beyond the tolerance and beyond the reference's rounding noise.

    Rounding can flip a ReLU. ``repeat`` computes the reference again, with that strength of ``eager.Jitter``.
    """
    distances = [_distance(left, right.tensor) for left, right in zip(actual, expected, strict=True)]
    if not any(distances):
        return
    scales: dict[str, float] = {}
    for entry in expected:
        own = magnitude(entry.tensor) if entry.magnitude is None else entry.magnitude
        scales[entry.group] = max(scales.get(entry.group, 0.0), own)
    allowed = {group: tolerance * scale for group, scale in scales.items()}
    # A summary's rounding errors add up as its elements do.
    least = [0.0 if entry.magnitude is None else tolerance * magnitude(entry.tensor) for entry in expected]
    for strength in (0, 1, -1, 2, -2, 4, -4, 8, -8, 16, -16, None):
        limits = [max(own, allowed[entry.group]) for own, entry in zip(least, expected, strict=True)]
        failures = [index for index, limit in enumerate(limits) if distances[index] > limit]
        if not failures:
            return
        for entry, limit, other in (
            zip(expected, limits, repeat(strength), strict=True) if strength is not None else ()
        ):
            noise = _distance(entry.tensor, other.tensor)
            if strength == 0 and noise > limit:
                raise Mismatch(entry.path, f"{entry.what} changes between two equal calls of the model")
            if strength and math.isfinite(noise):
                allowed[entry.group] = max(allowed[entry.group], 4 * noise)
    distance, entry = distances[failures[0]], expected[failures[0]]
    raise Mismatch(
        entry.path, f"{entry.what} differs by {distance / (scales[entry.group] or 1):.2g} of its size"
    )


def compare_results(
    actual: Outcome,
    expected: Outcome,
    repeat: Callable[[int], Outcome],
    tolerance: float,
    output: str,
    place_of: Callable[[str], tuple[str, str]],
) -> None:
    """Calls ``compare``. ``output`` describes an output; ``place_of`` gives a gradient's path and group."""
    for name in expected.gradients.keys() ^ actual.gradients.keys():
        raise Mismatch(place_of(name)[0], f"only one side has a gradient for '{name}'")
    buffers = [name for name in actual.buffers if name in expected.buffers]

    def listed(result: Outcome) -> list[Compared]:
        entries = [
            Compared("", output, f"output {i}", result.outputs[i]) for i in range(len(expected.outputs))
        ]
        for name in actual.gradients:
            path, group = place_of(name)
            what = f"the gradient of '{name}'"
            values = result.gradients[name]
            if name in actual.non_finite or name in expected.non_finite:
                counts = result.non_finite.get(name, torch.zeros_like(values, dtype=torch.int64))
                if name in actual.summed | expected.summed:
                    # One side may have added a finite term where the other has only the non-finite sum.
                    values = values.masked_fill(counts > 0, math.nan)
                else:
                    entries.append(Compared(path, f"the non-finite part of {what}", what, counts))
            entries.append(Compared(path, what, group, values, result.magnitudes.get(name)))
        return entries + [Compared(n.rpartition(".")[0], f"'{n}'", n, result.buffers[n]) for n in buffers]

    tensors = [entry.tensor for entry in listed(actual)]
    compare(tensors, listed(expected), lambda jitter: listed(repeat(jitter)), tolerance)


@contextlib.contextmanager
def running_graphs(path: str = "", also: type[Exception] = Error) -> Iterator[None]:
    """Turns an ``Error`` of the graphs into a mismatch. Others, such as a lack of memory, need ``also``."""
    try:
        yield
    except (Error, also) as error:
        if isinstance(error, Error) and (error.key or "").startswith("MILLRACE_"):  # a wrong variable
            raise
        raise Mismatch(path, f"its graphs fail ({error})") from error


def resized(batch: Sequence[Tensor], trace: Trace, wanted: Mapping[str, int]) -> list[Tensor]:
    """Resizes a batch by taking evenly spaced samples and positions, so that padding still occurs."""
    return [_resized(tensor, value.shape, wanted) for tensor, value in zip(batch, trace.inputs, strict=True)]


def _resized(tensor: Tensor, shape: Shape, wanted: Mapping[str, int]) -> Tensor:
    for dim, symbol in enumerate(shape):
        if isinstance(symbol, str):
            available = tensor.shape[dim]
            tensor = tensor.index_select(dim, torch.linspace(0, available - 1, wanted[symbol]).round().long())
            if symbol == "B" and dim == 0 and available < len(tensor) and tensor.dim() > 1:
                tensor = torch.stack([sample.roll(index, -1) for index, sample in enumerate(tensor)])
    return tensor.detach().contiguous()


def trusts_offsets(trace: Trace) -> bool:
    """Whether an operator might read out of bounds if a batch were resized and its offsets were not."""
    unchecked = (node for node in trace.nodes if traits.has(node.op, traits.Trait.UNCHECKED))
    return any(value.dtype in (torch.int32, torch.int64) for node in unchecked for value in node.inputs)


def trials(
    trace: Trace, sizes_of_example: Mapping[str, int], mixes_samples: bool
) -> Iterator[dict[str, int]]:
    """Yields the sizes to check at, the smallest first and the example's last."""
    example, guards = dict(sizes_of_example), trace.guards
    if trusts_offsets(trace):
        yield example
        return
    lengths = [symbol for symbol in example if symbol != "B"]
    least = 5 if mixes_samples else 3
    counts = [count for count in (least, least + 1) if count != trace.hints["B"]][:1]
    counts += [example["B"] + 1, example["B"] - 1, example["B"]]
    longest = max((example[symbol] for symbol in lengths), default=0)
    families = [
        [
            {s: size + index for index, s in enumerate(lengths)}
            for size in range(7, min(longest, _SHORT_LENGTH))
        ]
        + [{s: example[s] - longest + size for s in lengths} for size in range(7, longest)]
        + [{s: example[s] + step for s in lengths} for step in (1, 2, -1, -2)],
        [{s: example[s] // divisor for s in lengths} for divisor in (4, 2)],
        [{s: example[s] for s in lengths}],
    ]
    planes = (node.args[0].shape[2:] for node in trace.nodes if node.name == "convolution")
    if any(sum(bool(sizes.symbols(size)) for size in plane) > 1 for plane in planes):
        steps = [*range(_SMALL_IMAGE - longest, 0), 33, 32, 64, 1, 2, 4, 8, 16]
        families[0] = [{s: example[s] + step for s in lengths} for step in steps]
    for family in families:
        options = ({"B": count, **option} for count in counts for option in family)
        other = (option for option in options if all(option[s] > 1 for s in lengths) and option["B"] > 0)
        yield from itertools.islice((option for option in other if sizes.holds(guards, option)), 1)
    yield example


def first_usable(
    options: Sequence[dict[str, int]],
    run: Callable[[dict[str, int]], Outcome],
    accepts: Callable[[Outcome], bool],
) -> tuple[dict[str, int], Outcome]:
    """Returns the first sizes at which the reference runs and gives an acceptable result, or the last."""
    for option in options[:-1]:
        with contextlib.suppress(Exception):
            if accepts(result := run(option)):
                return option, result
    with reporting_bad_batch():
        return options[-1], run(options[-1])


def unequal_parts(count: int, mixes_samples: bool, divides: bool) -> list[int]:
    first = 2 if mixes_samples else 1
    return [first, count - first] if divides and count >= 2 * first else [count]


def tolerance(trace: Trace, dtype: torch.dtype, widened: bool = False) -> float:
    """Returns the tolerance for ``dtype``. A 16-bit step widens it, unless both sides ran ``widened``."""
    if not widened and (narrow := half.compute_dtype(trace)):
        return _TOLERANCE[narrow]
    casts = [node for node in trace.nodes if node.name == "_to_copy" and node.args[0].dtype == torch.float64]
    rounds = any(node.results[0].dtype == torch.float32 for node in casts)
    weights = [value.dtype for value in trace.weight_values]
    rounds |= any(each.is_floating_point and each != torch.float64 for each in weights)
    return _TOLERANCE[torch.float32 if rounds and dtype == torch.float64 else dtype]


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
    def __init__(self, task: Task, trace: Trace, manifest: Manifest, runner: LayerRunner) -> None:
        self._task, self._trace, self._manifest, self._runner = task, trace, manifest, runner
        self._tolerance = tolerance(trace, getattr(torch, manifest["dtype"]), widened=True)
        self._trials = list(trials(trace, trace.sizes_of(task.example), has_batch_norm(manifest)))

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
        return eager.run(self._task, inputs, self._trace.batch_dims, parts, jitter=jitter)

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

        def reference(jitter: int) -> list[Compared]:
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
        compare(actual, reference(0), reference, self._tolerance)
        return list(outputs)
