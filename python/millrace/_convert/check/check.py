"""Compares a conversion, run by the native interpreter, with autograd and with the eager module."""

import contextlib
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ..._errors import Error, invalid
from ..capture.task import Task
from ..capture.trace import Trace
from ..ir import half, sizes, traits
from ..ir.graph import Json, Value, needed, replay
from ..passes.cuts import Layer
from ..passes.shares import Program
from ..rejection import unsupported
from ..weights.weights import Weights
from . import eager
from .eager import Result

# Relative to the largest element of a tensor or, for gradients, of the layer's gradients.
_TOLERANCE = {torch.float32: 1e-4, torch.float64: 1e-9} | {
    dtype: 2 * torch.finfo(dtype).eps for dtype in half.DTYPES
}
# A repeated check has far more samples and longer sequences, and with them longer sums.
REPEAT_FACTOR = 10
_SHORT_LENGTH = 12
_SMALL_IMAGE = 65  # strides would reduce a smaller one to a pixel or two


class Mismatch(Exception):
    def __init__(self, path: str, what: str) -> None:
        super().__init__(what)
        self.path = path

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


def _pieces(tensor: Tensor) -> Sequence[Tensor]:
    """Temporaries of this size are reused, whereas those of a whole embedding are mapped afresh."""
    tensor = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
    return torch.split(tensor.reshape(-1), 1 << 18) if tensor.numel() else ()


def _distance(left: Tensor, right: Tensor) -> float:
    if left.shape != right.shape or left.dtype != right.dtype:
        return math.inf
    if not (left.is_floating_point() or left.is_complex()):
        left, right = left.double(), right.double()
    largest = 0.0
    for ours, theirs in zip(_pieces(left), _pieces(right), strict=True):
        difference = (half.widened(ours) - theirs).abs_()
        most = float(difference.max())
        if math.isnan(most):
            difference[(ours == theirs) | (ours.isnan() & theirs.isnan())] = 0
            most = float(difference.nan_to_num_(math.inf, math.inf).max())
        largest = max(largest, most)
    return largest


def _magnitude(tensor: Tensor) -> float:
    """The largest finite element; 0 for integers, which must be equal."""
    pieces = _pieces(tensor) if tensor.is_floating_point() or tensor.is_complex() else ()
    largest = 0.0
    for piece in pieces:
        low, high = map(float, piece.aminmax())
        is_finite = math.isfinite(high - low)
        largest = max(
            largest, max(-low, high) if is_finite else float(piece.abs().nan_to_num_(0, 0, 0).max())
        )
    return largest


def compare(
    actual: Sequence[Tensor],
    expected: list[Compared],
    repeat: Callable[[int], list[Compared]],
    tolerance: float,
) -> None:
    """Allows, beyond the tolerance, what rounding does to the reference: it can flip a ReLU.

    ``repeat`` computes the reference again, with ``eager.Jitter`` of the given strength or with none.
    """
    distances = [_distance(left, right.tensor) for left, right in zip(actual, expected, strict=True)]
    if not any(distances):
        return
    scales: dict[str, float] = {}
    for entry in expected:
        scales[entry.group] = max(scales.get(entry.group, 0.0), _magnitude(entry.tensor))
    allowed = {group: tolerance * scale for group, scale in scales.items()}
    for strength in (0, 1, -1, 2, -2, 4, -4, 8, -8, 16, -16, None):
        pairs = zip(distances, expected, strict=True)
        failures = [(distance, entry) for distance, entry in pairs if distance > allowed[entry.group]]
        if not failures:
            return
        for entry, other in () if strength is None else zip(expected, repeat(strength), strict=True):
            noise = _distance(entry.tensor, other.tensor)
            if strength == 0 and noise > allowed[entry.group]:
                raise Mismatch(entry.path, f"{entry.what} changes between two equal calls of the model")
            if strength and math.isfinite(noise):
                allowed[entry.group] = max(allowed[entry.group], 4 * noise)
    distance, entry = failures[0]
    raise Mismatch(
        entry.path, f"{entry.what} differs by {distance / (scales[entry.group] or 1):.2g} of its size"
    )


def resized(tensor: Tensor, shape: Sequence[Any], wanted: Mapping[str, int]) -> Tensor:
    """Takes evenly spaced samples and positions, so that padding and ignored labels occur."""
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
    """Sizes to check at, the smallest first and the example's last."""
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


def unequal_parts(count: int, mixes_samples: bool, divides: bool) -> list[int]:
    first = 2 if mixes_samples else 1
    return [first, count - first] if divides and count >= 2 * first else [count]


def tolerance(trace: Trace, dtype: torch.dtype, widened: bool = False) -> float:
    """For results of ``dtype``. Any 16-bit step makes it coarser, unless both sides ran it ``widened``."""
    if not widened and (narrow := half.compute_dtype(trace)):
        return _TOLERANCE[narrow]
    casts = [node for node in trace.nodes if node.name == "_to_copy" and node.args[0].dtype == torch.float64]
    rounds = any(node.results[0].dtype == torch.float32 for node in casts)
    weights = [value.dtype for name, value in trace.sources.items() if name in trace.weights]
    rounds |= any(each.is_floating_point and each != torch.float64 for each in weights)
    return _TOLERANCE[torch.float32 if rounds and dtype == torch.float64 else dtype]


def add_microbatch(native: Any, manifest: Json, weights: Weights, microbatch: Any, result: Result) -> None:
    """Adds its loss and gradients to ``result``.

    With weights in files, a forward pass is repeated, because what it saves may hold weights.
    """
    outputs: list[Tensor] = []
    stash = []
    for index, layer in enumerate(manifest["layers"]):
        previous, buffers = outputs, {name: result.buffers[name].clone() for name in layer["buffers"]}
        outputs, saved = native.forward(index, microbatch, previous, result.buffers, 0, 0)
        stash.append((index, previous, buffers, None if weights.in_files else saved))
        weights.release()
    result.outputs = [result.outputs[0] + outputs[0]] if result.outputs else outputs
    flowing = [torch.ones_like(outputs[0])]
    while stash and manifest["purpose"] == "train":
        index, previous, buffers, saved = stash.pop()
        if saved is None:
            _, saved = native.forward(index, microbatch, previous, buffers, 0, 0)
        flowing, gradients = native.backward(index, saved, flowing)
        weights.release()
        for name in list(gradients):
            summary = weights.summary(gradients.pop(name))
            result.gradients[name] = (
                result.gradients[name].add_(summary) if name in result.gradients else summary
            )
            del summary  # before the next layer allocates


class Checker:
    def __init__(
        self, task: Task, trace: Trace, example: Mapping[str, int], manifest: Json, native: Any
    ) -> None:
        self._task, self._trace, self._example = task, trace, example
        self._manifest, self._native = manifest, native
        self._batch_dims = [node.named["batch_dim"] for node in trace.draws]
        self._mixes_samples = any(layer["mixes_samples"] for layer in manifest["layers"])
        self._tolerance = tolerance(trace, getattr(torch, manifest["dtype"]), widened=True)
        self._trials = list(trials(trace, example, self._mixes_samples))

    def check(self, program: Program, layers: Sequence[Layer]) -> None:
        """Raises ``Mismatch``, on a batch of other sizes than the example's where the model has such."""
        failure: Exception | None = None
        for wanted in self._trials:
            inputs, parts = self._batch(wanted), self._parts(wanted["B"])
            try:
                expected = self._reference(inputs, parts, 0)
            except Exception as error:
                failure = error
                continue
            loss = expected.outputs[0]
            if (
                self._task.purpose == "predict"
                or wanted is self._trials[-1]
                or (loss.isfinite() and loss != 0)
            ):
                if self._task.training:
                    self._check_layers(program, layers, inputs, wanted, parts[0])
                self._check_whole(inputs, parts, expected)
                self._trials = [wanted]
                return
        raise invalid(f"the model fails on the batch with {type(failure).__name__}: {failure}") from failure

    def repeat(self, wanted: Mapping[str, int]) -> None:
        """Compares the whole model at these sizes. Raises ``Mismatch``."""
        self._tolerance *= REPEAT_FACTOR
        inputs, parts = self._batch(wanted), self._parts(wanted["B"])
        self._check_whole(inputs, parts, self._reference(inputs, parts, 0))

    def agrees_at_one(self, symbol: str) -> bool:
        """Whether the graphs are right where ``symbol`` is 1, although the model branches there."""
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
        pairs = zip(self._task.example, self._trace.inputs, strict=True)
        return [resized(tensor, value.shape, wanted) for tensor, value in pairs]

    def _parts(self, count: int) -> list[int]:
        return unequal_parts(
            count, self._mixes_samples, self._task.training and not self._manifest["whole_batch"]
        )

    def _replaying(self) -> contextlib.AbstractContextManager[Any]:
        return self._task.weights.loading()

    def _reference(self, inputs: Sequence[Tensor], parts: Sequence[int], jitter: int) -> Result:
        return eager.run(self._task, inputs, self._batch_dims, parts, jitter=jitter)

    def _buffers(self) -> dict[str, Tensor]:
        names = [name for layer in self._manifest["layers"] for name in layer["buffers"]]
        return {name: self._trace.tensors[name].detach().clone() for name in names}

    @contextlib.contextmanager
    def _running(self, path: str) -> Iterator[None]:
        try:
            yield
        except Error as error:
            raise Mismatch(path, f"its graphs fail ({error})") from error

    def _check_whole(self, inputs: list[Tensor], parts: Sequence[int], expected: Result) -> None:
        actual = Result([], buffers=self._buffers())
        for first, count in zip(itertools.accumulate([0, *parts]), parts, strict=False):
            with self._running(""):
                microbatch = self._native.microbatch(inputs, first, count)
                add_microbatch(self._native, self._manifest, self._task.weights, microbatch, actual)
        if len(parts) > 1:  # batch normalization counts microbatches, and the reference counts batches
            actual.buffers = {name: each for name, each in actual.buffers.items() if each.is_floating_point()}
        self._compare(actual, expected, lambda sign: self._reference(inputs, parts, sign), self._tolerance)

    def _compare(
        self, actual: Result, expected: Result, repeat: Callable[[int], Result], allowed: float
    ) -> None:
        layers = self._manifest["layers"]
        for name in expected.gradients.keys() ^ actual.gradients.keys():
            raise Mismatch(name.rpartition(".")[0], f"only one side has a gradient for '{name}'")
        groups = {name: layer["name"] for layer in layers for name in layer["parameters"]}
        buffers = [name for name in actual.buffers if name in expected.buffers]
        count = len(expected.outputs)

        def listed(result: Result) -> list[Compared]:
            what = "its output" if self._task.purpose == "predict" else "the loss"
            entries = [Compared("", what, f"output {i}", result.outputs[i]) for i in range(count)]
            for name in actual.gradients:
                path = name.rpartition(".")[0]
                entries.append(
                    Compared(path, f"the gradient of '{name}'", groups[name], result.gradients[name])
                )
            for name in buffers:
                entries.append(Compared(name.rpartition(".")[0], f"'{name}'", name, result.buffers[name]))
            return entries

        compare(
            [entry.tensor for entry in listed(actual)],
            listed(expected),
            lambda jitter: listed(repeat(jitter)),
            allowed,
        )

    def _check_layers(
        self,
        program: Program,
        layers: Sequence[Layer],
        inputs: list[Tensor],
        wanted: dict[str, int],
        count: int,
    ) -> None:
        """On the first ``count`` samples, with random gradients, and one layer's weights at a time."""
        trace = self._trace
        whole = wanted | {"N": wanted["B"]}
        given = {value: trace.tensors[name].detach() for name, value in trace.sources.items()}
        given |= dict(zip(trace.inputs, inputs, strict=True))
        with self._replaying():
            replay(needed(program.nodes, program.statistics), given, lambda expr: sizes.evaluate(expr, whole))
        given |= {value: given[value][:count] for value in trace.inputs if value.shape[:1] == ("B",)}
        given[trace.key] = torch.tensor([0, 0, 0, count])
        with self._running(""):
            microbatch = self._native.microbatch(inputs, 0, count)
        previous: list[Tensor] = []
        for index, layer in enumerate(layers):
            values = given | dict(zip(layer.previous, previous, strict=True))
            previous = self._check_layer(index, layer, microbatch, values, whole | {"B": count})
            self._task.weights.release()

    def _check_layer(
        self, index: int, layer: Layer, microbatch: Any, given: dict[Value, Tensor], symbols: dict[str, int]
    ) -> list[Tensor]:
        entry, buffers = self._manifest["layers"][index], self._buffers()
        previous = [given[value] for value in layer.previous]
        generator = torch.Generator().manual_seed(index)
        with self._running(layer.name):
            outputs, saved = self._native.forward(index, microbatch, previous, buffers, 0, 0)
            seeds = [
                torch.randn(output.shape, dtype=output.dtype, generator=generator)
                if kind["gradient"]
                else None
                for output, kind in zip(outputs, entry["outputs"], strict=True)
            ]
            flowing, weights = self._native.backward(index, saved, seeds)
        gradients = {value: g for value, g in zip(layer.previous, flowing, strict=True) if g is not None}
        gradients |= {layer.reads[name]: gradient for name, gradient in weights.items()}

        def reference(jitter: int) -> list[Compared]:
            leaves = {value: given[value].detach().requires_grad_() for value in gradients}
            values = given | leaves
            disturbed = eager.Jitter(jitter) if jitter else contextlib.nullcontext()
            with torch.enable_grad(), self._replaying(), disturbed:
                replay(layer.nodes, values, lambda expr: sizes.evaluate(expr, symbols))
                pairs = [(values[value], seed) for value, seed in zip(layer.outputs, seeds, strict=True)]
                roots = [(root, seed) for root, seed in pairs if seed is not None and root.requires_grad]
                found: Sequence[Tensor] = ()
                if leaves:
                    tensors, cotangents = zip(*roots, strict=True)
                    found = torch.autograd.grad(tensors, list(leaves.values()), cotangents)
                computed = (*layer.outputs, *layer.updates.values())
                results = [values[value].detach().clone() for value in computed]
            entries = [Compared(layer.name, "an output", str(i), result) for i, result in enumerate(results)]
            return entries + [Compared(layer.name, "a gradient", "gradients", gradient) for gradient in found]

        actual = [*outputs, *(buffers[name] for name in layer.updates), *gradients.values()]
        compare(actual, reference(0), reference, self._tolerance)
        return list(outputs)
