"""Compares a call's trace with the eager module, and its graphs with the trace, on a few samples."""

import contextlib
import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from ... import _native, _torch
from ..._errors import Error, invalid
from ..capture import dimensions
from ..capture.trace import Trace
from ..check import check, eager, reference
from ..check.check import Compared, Mismatch
from ..ir import half
from ..ir.graph import Value
from ..module import state
from ..passes import shares
from .graphs import CallGraphs
from .tracing import CallTask, run_eagerly

Values = dict[Value, Tensor]


class _Reference:
    """The trace's ``outputs``, and the gradients for random ones of the ``seeded``."""

    def __init__(
        self,
        trace: Trace,
        example: Sequence[Tensor],
        tensors: Mapping[str, Tensor],
        trained: Collection[str],
        outputs: list[Value],
        seeded: Collection[Value],
        divides: bool,
        in_float32: bool = False,
        at: dict[str, int] | None = None,
    ) -> None:
        """With ``in_float32``, the example and the trained tensors have been widened from 16 bits.

        ``at`` are the sizes of a repeated check.
        """
        self._factor = check.REPEAT_FACTOR if at else 1
        self._in_float32 = in_float32
        self._trace, self._outputs = trace, outputs
        self._seeded = [value for value in outputs if value in seeded]
        self.tensors = {name: tensors[name].detach().contiguous() for name in trace.sources}
        self.leaves = [*trace.differentiated, *(v for name, v in trace.sources.items() if name in trained)]
        mixes = any(map(shares.mixes_samples, trace.nodes))
        shapes = [value.shape for value in trace.inputs]
        trials = [at] if at else list(check.trials(trace, dimensions.example_sizes(example, shapes), mixes))
        for self.symbols in trials:
            self.inputs = [check.resized(*pair, self.symbols) for pair in zip(example, shapes, strict=True)]
            self.parts = [*check.unequal_parts(self.symbols["B"], mixes, divides), 0][:2]
            try:
                self.expected = self._run(0)
            except Exception as error:
                if self.symbols is trials[-1]:
                    raise invalid(
                        f"the model fails on the batch with {type(error).__name__}: {error}"
                    ) from error
                continue
            if not any(self.expected[value].isnan().any() for value in outputs):
                break

    def seeds(self, outputs: Values) -> Values:
        generator = torch.Generator().manual_seed(0)
        return {
            v: torch.randn(outputs[v].shape, dtype=outputs[v].dtype, generator=generator)
            for v in self._seeded
        }

    def with_gradients(self, outputs: Values, given: Values) -> Values:
        seeds = {value: seed for value, seed in self.seeds(outputs).items() if outputs[value].requires_grad}
        found = {value: output.detach() for value, output in outputs.items()}
        if seeds and self.leaves:
            roots, leaves = [outputs[value] for value in seeds], [given[value] for value in self.leaves]
            gradients = torch.autograd.grad(roots, leaves, list(seeds.values()), allow_unused=True)
            found |= {
                v: gradient
                for v, gradient in zip(self.leaves, gradients, strict=True)
                if gradient is not None
            }
        return found

    def _run(self, jitter: int) -> Values:
        given = reference.given_values(self._trace, self.inputs, self.tensors, 0)
        given |= {value: given[value].detach().requires_grad_() for value in self.leaves}
        precision = half.InFloat32() if self._in_float32 else _float32_sums(self._trace)
        with torch.enable_grad(), precision, eager.Jitter(jitter) if jitter else contextlib.nullcontext():
            found = reference.evaluate(self._trace, self._outputs, given, self.symbols, self.parts)
            found = list(map(half.widened, found)) if self._in_float32 else found
            return self.with_gradients(dict(zip(self._outputs, found, strict=True)), given)

    def compare(self, actual: Values, group_of: Callable[[str], str]) -> None:
        """The gradients of one group are measured on one scale."""

        def listed(values: Values) -> list[Compared]:
            entries = [Compared("", "an output", str(i), values[v]) for i, v in enumerate(self._outputs)]
            for value in self.leaves:
                name = value.name.removeprefix("tensor.")
                if (value in values) != (value in self.expected):
                    raise Mismatch("", f"only one side has a gradient for '{name}'")
                if value in values:
                    entries.append(Compared("", f"the gradient of '{name}'", group_of(name), values[value]))
            return entries

        dtypes = {value.dtype for value in (*self._outputs, *self.leaves)}
        dtype = torch.float32 if torch.float32 in dtypes else torch.float64
        tolerance = check.tolerance(self._trace, dtype, self._in_float32)
        tensors = [entry.tensor for entry in listed(actual)]
        check.compare(
            tensors, listed(self.expected), lambda sign: listed(self._run(sign)), self._factor * tolerance
        )


def _float32_sums(trace: Trace) -> contextlib.AbstractContextManager[object]:
    return half.Float32Sums() if half.compute_dtype(trace) else contextlib.nullcontext()


def check_trace(task: CallTask, trace: Trace, at: dict[str, int] | None = None) -> None:
    """Raises ``Mismatch``. The module and its hooks notice nothing."""
    model, structure = task.model, trace.structure
    seeded = [value for value, flag in zip(trace.outputs, structure.differentiable, strict=True) if flag]
    updates = trace.updates
    outputs = [v for v in dict.fromkeys([*trace.outputs, *updates.values()]) if v not in structure.violations]
    expected = _Reference(
        trace, task.example, trace.tensors, task.trained, outputs, seeded, divides=False, at=at
    )
    pairs = zip(expected.inputs, trace.inputs, strict=True)
    inputs = [tensor.clone().requires_grad_(value in trace.differentiated) for tensor, value in pairs]
    given = reference.given_values(trace, inputs, trace.tensors, 0)
    with state.isolated(model, task.training), without_hooks(trace.tensors.values()), _float32_sums(trace):
        state.copy_buffers(model)
        try:
            arguments, _ = task.place(inputs)
            with eager.Draws([node.named["batch_dim"] for node in trace.draws], given[trace.key]):
                actual = run_eagerly(model, arguments, task.objects, trace)
            actual = {value: model.get_buffer(name) for name, value in updates.items()} | actual
            actual = expected.with_gradients(actual, given)
        except Exception as error:
            raise Mismatch("", f"on a few samples it raises {type(error).__name__}: {error}") from error
    expected.compare(actual, lambda name: "gradients")


@contextlib.contextmanager
def without_hooks(tensors: Collection[Tensor]) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for hooks in filter(None, (_torch.tensor_hooks(tensor) for tensor in tensors)):
            stack.callback(hooks.update, dict(hooks))
            hooks.clear()
        yield


def _varied(tensor: Tensor) -> Tensor:
    """Disturbs a constant tensor, such as a gate of zeros, which would hide what depends on other samples."""
    if not tensor.is_floating_point() or not tensor.numel() or not torch.equal(*tensor.aminmax()):
        return tensor
    noise = torch.rand(tensor.shape, dtype=tensor.dtype, generator=torch.Generator().manual_seed(0)) / 10
    return tensor * (1 - noise) if tensor.any() else noise


def check_graphs(
    graphs: CallGraphs,
    example: Sequence[Tensor],
    tensors: Mapping[str, Tensor],
    trained: Collection[str],
    seeded: Collection[Value],
    at: dict[str, int] | None = None,
) -> None:
    """Runs two unequal microbatches as a real call does. Raises ``Mismatch``."""
    divides = not graphs.manifest["whole_batch"]
    example, tensors = (
        list(map(_varied, example)),
        {name: _varied(tensor) for name, tensor in tensors.items()},
    )
    if in_float32 := half.compute_dtype(graphs.trace) is not None:
        graphs = replace(graphs, manifest=half.float32_manifest(graphs.manifest))
        dtypes = {entry["name"]: getattr(torch, entry["dtype"]) for entry in graphs.manifest["tensors"]}
        tensors = {name: tensors[name].detach().to(dtype) for name, dtype in dtypes.items()}
        example = list(map(half.widened, example))
    expected = _Reference(
        graphs.trace, example, tensors, trained, graphs.outputs, seeded, divides, in_float32, at
    )
    parts, symbols = expected.parts, expected.symbols
    try:
        runner = _native.Runner(json.dumps({"parallel": {"workers": 1}}), None)
        program = runner.load(graphs.native, expected.tensors, None)
        call = _native.Call(program, expected.tensors, expected.inputs, parts, 0)
        actual = graphs.join(runner.run(call, _native.Phase.FORWARD, [])[0], parts, symbols)
        if seeded:
            seeds = graphs.split(expected.seeds(actual), parts, symbols)
            actual |= graphs.gradients(*runner.run(call, _native.Phase.BACKWARD, seeds)[1:])
    except (Error, RuntimeError) as error:
        raise Mismatch("", f"its graphs fail ({error})") from error
    layers = {name: layer["name"] for layer in graphs.manifest["layers"] for name in layer["parameters"]}
    expected.compare(actual, lambda name: f"layer {layers.get(name, name)}")
