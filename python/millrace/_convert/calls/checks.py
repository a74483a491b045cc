"""Compares a call's trace with the eager module, and its graphs with the trace, on a few samples."""

import contextlib
import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from ... import _native, _torch
from ..check import check, eager, reference
from ..check.check import Mismatch
from ..check.eager import Outcome
from ..ir import half
from ..ir.graph import Value
from ..ir.model_format import can_divide, parameter_layers
from ..ir.trace import Trace
from ..module import state
from ..passes import shares
from .graphs import CallGraphs
from .tracing import CallTask, run_eagerly

Values = dict[Value, Tensor]


class _Reference:
    """Computes a trace's ``outputs``, and the gradients for random gradients of the ``seeded`` ones."""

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

        def run(symbols: dict[str, int]) -> Outcome:
            self.symbols, self.inputs = symbols, check.resized(example, trace, symbols)
            self.parts = [*check.unequal_parts(symbols["B"], mixes, divides), 0][:2]
            return self._run(0)

        trials = [at] if at else list(check.trials(trace, trace.sizes_of(example), mixes))
        _, self.expected = check.first_usable(
            trials, run, lambda r: not any(t.isnan().any() for t in r.outputs)
        )

    def seeds(self, outputs: Values) -> Values:
        generator = torch.Generator().manual_seed(0)
        return {
            v: torch.randn(outputs[v].shape, dtype=outputs[v].dtype, generator=generator)
            for v in self._seeded
        }

    def result(self, values: Values) -> Outcome:
        """Collects the outputs and gradients. ``values`` maps each leaf to its gradient."""
        gradients = {_leaf_name(v): values[v] for v in self.leaves if v in values}
        return Outcome([values[value].detach() for value in self._outputs], gradients)

    def with_gradients(self, outputs: Values, given: Values) -> Outcome:
        seeds = {value: seed for value, seed in self.seeds(outputs).items() if outputs[value].requires_grad}
        if seeds and self.leaves:
            roots, leaves = [outputs[value] for value in seeds], [given[value] for value in self.leaves]
            found = torch.autograd.grad(roots, leaves, list(seeds.values()), allow_unused=True)
            outputs = outputs | {
                v: each for v, each in zip(self.leaves, found, strict=True) if each is not None
            }
        return self.result(outputs)

    def _run(self, jitter: int) -> Outcome:
        given = reference.given_values(self._trace, self.inputs, self.tensors, 0)
        given |= {value: given[value].detach().requires_grad_() for value in self.leaves}
        precision = half.InFloat32() if self._in_float32 else _float32_sums(self._trace)
        with torch.enable_grad(), precision, eager.jittered(jitter):
            found = reference.evaluate(self._trace, self._outputs, given, self.symbols, self.parts)
            found = list(map(half.widened, found)) if self._in_float32 else found
            return self.with_gradients(dict(zip(self._outputs, found, strict=True)), given)

    def compare(self, actual: Outcome, group_of: Callable[[str], str]) -> None:
        """Raises ``Mismatch``. The gradients of one group are measured on one scale."""
        dtypes = {value.dtype for value in (*self._outputs, *self.leaves)}
        dtype = torch.float32 if torch.float32 in dtypes else torch.float64
        allowed = self._factor * check.tolerance(self._trace, dtype, self._in_float32)
        check.compare_results(
            actual, self.expected, self._run, allowed, "an output", lambda n: ("", group_of(n))
        )


def _leaf_name(leaf: Value) -> str:
    """Returns a parameter's name, or one such as "input 0", which no parameter called `input.0` shares."""
    kind, _, name = leaf.name.partition(".")
    return name if kind == "tensor" else f"{kind} {name}"


def _float32_sums(trace: Trace) -> contextlib.AbstractContextManager[object]:
    return half.Float32Sums() if half.compute_dtype(trace) else contextlib.nullcontext()


def check_trace(task: CallTask, trace: Trace, at: dict[str, int] | None = None) -> None:
    """Compares a trace with the module, whose state and hooks notice nothing. Raises ``Mismatch``."""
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
            with eager.MillraceDraws(trace.batch_dims, given[trace.key]):
                actual = run_eagerly(model, arguments, task.objects, trace)
            actual = {value: model.get_buffer(name) for name, value in updates.items()} | actual
            result = expected.with_gradients(actual, given)
        except Exception as error:
            raise Mismatch("", f"on a few samples it raises {type(error).__name__}: {error}") from error
    expected.compare(result, lambda name: "gradients")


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
    """Compares the graphs, run on two unequal microbatches, with the trace. Raises ``Mismatch``."""
    divides = can_divide(graphs.manifest)
    example, tensors = list(map(_varied, example)), {name: _varied(each) for name, each in tensors.items()}
    if in_float32 := half.compute_dtype(graphs.trace) is not None:
        graphs = replace(graphs, manifest=half.float32_manifest(graphs.manifest))
        dtypes = {entry["name"]: getattr(torch, entry["dtype"]) for entry in graphs.manifest["tensors"]}
        tensors = {name: tensors[name].detach().to(dtype) for name, dtype in dtypes.items()}
        example = list(map(half.widened, example))
    expected = _Reference(
        graphs.trace, example, tensors, trained, graphs.outputs, seeded, divides, in_float32, at
    )
    parts, symbols = expected.parts, expected.symbols
    with check.running_graphs(also=RuntimeError):
        runner = _native.Runner(json.dumps({"parallel": {"workers": 1}}), None)
        program = runner.load(graphs.native, expected.tensors, None)
        call = _native.Call(program, expected.tensors, expected.inputs, parts, 0, None)
        actual = graphs.join(runner.run(call, _native.Phase.FORWARD, []).outputs, parts, symbols)
        if seeded:
            seeds = graphs.split(expected.seeds(actual), parts, symbols)
            actual |= graphs.gradients(runner.run(call, _native.Phase.BACKWARD, seeds))
    layers = parameter_layers(graphs.manifest)
    expected.compare(expected.result(actual), lambda name: f"layer {layers.get(name, name)}")
