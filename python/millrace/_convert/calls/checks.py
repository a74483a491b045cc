"""Compares a call's trace with the eager module, and its graphs with the trace, on a few samples."""

import contextlib
import functools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks
from torch.nn.attention import SDPBackend, sdpa_kernel

from ... import _native, _torch
from ..check import check, eager, equal_blocks, reference
from ..check.check import Mismatch
from ..check.layer_runner import LayerRunner
from ..check.outcome import Outcome
from ..check.trials import first_usable, resized, trial_sizes, unequal_parts
from ..ir import half
from ..ir.graph import Value, carries_gradient, dependents
from ..ir.model_format import can_divide, parameter_layers
from ..ir.trace import Trace
from ..module import host, stand_ins, state
from ..module.elsewhere import example_of, with_examples
from ..module.layouts import EXPANDED
from ..passes import shares
from .graphs import CallGraphs, join_input_gradients
from .tracing import CallTask, computed_values, eager_results
from .views import Leaf, ResultMemory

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
        sketched: bool = False,
        violations: Sequence[Value] = (),
    ) -> None:
        """With ``in_float32``, the example and the trained tensors have been widened from 16 bits.

        ``at`` are the sizes of a repeated check. Sizes are avoided at which one of ``violations`` is not 0.
        """
        self._factor = check.REPEAT_FACTOR if at else 1
        self._in_float32, self._sketched = in_float32, sketched
        self._trace, self._outputs = trace, outputs
        self._seeded = [value for value in outputs if value in seeded]
        with stand_ins.loading(tensors[name] for name in trace.sources):
            self.tensors = {name: tensors[name].detach().contiguous() for name in trace.sources}
        self.leaves = [*trace.differentiated, *(v for name, v in trace.sources.items() if name in trained)]
        mixes = any(map(shares.mixes_samples, trace.nodes))

        def run(symbols: dict[str, int]) -> Outcome:
            self.symbols, self.inputs = symbols, resized(example, trace, symbols)
            self.parts = [*unequal_parts(symbols["B"], mixes, divides), 0][:2]
            if violations and symbols is not trials[-1] and self._violates(violations):
                raise ValueError("the model rejects this part of its batch")
            return self._run(0)

        trials = [at] if at else list(trial_sizes(trace, trace.sizes_of(example), mixes))
        _, self.expected = first_usable(trials, run, lambda r: not any(t.isnan().any() for t in r.outputs))

    def _violates(self, violations: Sequence[Value]) -> bool:
        """Whether a check of the model fails, such as that a text has a token for each image patch."""
        given = reference.given_values(self._trace, self.inputs, self.tensors, 0)
        with torch.no_grad(), stand_ins.loading(self.tensors.values()):
            return any(reference.evaluate(self._trace, violations, given, self.symbols, self.parts))

    def seeds(self, outputs: Values) -> Values:
        generator = torch.Generator().manual_seed(0)
        return {
            v: torch.randn(outputs[v].shape, dtype=outputs[v].dtype, generator=generator, device="cpu")
            for v in self._seeded
        }

    def result(self, outputs: Values) -> Outcome:
        return Outcome([example_of(stand_ins.load(outputs[value].detach())).cpu() for value in self._outputs])

    def with_gradients(self, outputs: Values, given: Values) -> Outcome:
        result = self.result(outputs)
        seeds = {value: seed for value, seed in self.seeds(outputs).items() if outputs[value].requires_grad}
        if seeds and self.leaves:
            inputs = {_leaf_name(value): given[value] for value in self._trace.differentiated}
            weights = {_leaf_name(v): given[v] for v in self.leaves if _leaf_name(v) not in inputs}
            roots = [outputs[value] for value in seeds]
            placed = [seed.to(root.device) for seed, root in zip(seeds.values(), roots, strict=True)]
            result.add_gradients(roots, placed, weights, inputs)
        return result

    def _run(self, jitter: int) -> Outcome:
        given = reference.given_values(self._trace, self.inputs, self.tensors, 0)
        given |= {value: given[value].detach().requires_grad_() for value in self.leaves}
        precision = half.InFloat32() if self._in_float32 else _float32_sums(self._trace)
        weights = [*self.tensors.values(), *(each for value, each in given.items() if value.encoding)]
        with (
            torch.enable_grad(),
            stand_ins.loading(weights, self._sketched, bool(half.compute_dtype(self._trace))),
            precision,
            eager.jittered(jitter),
        ):
            found = reference.evaluate(self._trace, self._outputs, given, self.symbols, self.parts)
            found = list(map(half.widened, found)) if self._in_float32 else found
            return self.with_gradients(dict(zip(self._outputs, found, strict=True)), given)

    def compare(self, actual: Outcome, group_of: Callable[[str], str], factor: float = 1) -> None:
        """Raises ``Mismatch``. The gradients of one group are measured on one scale."""
        dtypes = {value.dtype for value in (*self._outputs, *self.leaves)}
        dtype = torch.float32 if torch.float32 in dtypes else torch.float64
        allowed = factor * self._factor * check.tolerance(self._trace, dtype, self._in_float32)
        check.compare_results(
            actual, self.expected, self._run, allowed, "an output", lambda n: ("", group_of(n))
        )


def _leaf_name(leaf: Value) -> str:
    """Returns a parameter's name, or one such as "input 0", which no parameter called `input.0` shares."""
    kind, _, name = leaf.name.partition(".")
    return name if kind == "tensor" else f"{kind} {name}"


def _float32_sums(trace: Trace) -> contextlib.AbstractContextManager[object]:
    return half.Float32Sums() if half.compute_dtype(trace) else contextlib.nullcontext()


@host.cpu_by_default()
def check_trace(
    task: CallTask,
    trace: Trace,
    at: dict[str, int] | None = None,
    on_devices: bool = False,
    with_gradients: bool = True,
) -> None:
    """Compares a trace with the module, whose state and hooks notice nothing. Raises ``Mismatch``.

    The trace runs on the CPU. The module runs where ``trace.tensors`` and ``task.example`` are, which may be
    ``on_devices``. Both call the same operators, so for a large model on the CPU, sketched products are
    enough.
    """
    compare = functools.partial(_check_trace, task, trace, at, on_devices, with_gradients)
    if equal_blocks.is_large(trace) and not on_devices:
        with contextlib.suppress(Mismatch):
            _native.call_with_pool(lambda: compare(sketched=True))
            return
    _native.call_with_pool(lambda: compare(sketched=False))


def _check_trace(
    task: CallTask,
    trace: Trace,
    at: dict[str, int] | None,
    on_devices: bool,
    with_gradients: bool,
    sketched: bool,
) -> None:
    model, structure = task.model, trace.structure
    memory: ResultMemory = structure.memory
    views = [view.node for view in memory.views if view.root.kind == "output"]
    trace = replace(trace, nodes=[*trace.nodes, *views])
    flags = zip(trace.outputs, structure.differentiable, strict=True)
    seeded = dependents(views, [value for value, flag in flags if flag and with_gradients], carries_gradient)
    updates = trace.updates
    computed = (leaf for leaf in structure.leaves if memory.root_of(leaf).kind == "output")
    outputs = list(
        dict.fromkeys([*(memory.value_of(leaf, trace.outputs) for leaf in computed), *updates.values()])
    )
    example, tensors = host.to_host(task.example), _on_host(trace, with_examples(trace.tensors))
    expected = _Reference(
        trace,
        example,
        tensors,
        task.trained,
        outputs,
        seeded,
        divides=False,
        at=at,
        sketched=sketched,
        violations=structure.violations,
    )
    inputs = [
        tensor.to(own.device, copy=True).requires_grad_(value in trace.differentiated)
        for tensor, own, value in zip(expected.inputs, task.example, trace.inputs, strict=True)
    ]
    given = reference.given_values(trace, inputs, trace.tensors, 0)

    def run_module() -> tuple[Outcome, str]:
        arguments, placed = task.place(inputs)
        with eager.MillraceDraws(trace.batch_dims, given[trace.key]):
            found = eager_results(model, arguments, task.objects, trace)
        actual = {value: model.get_buffer(name) for name, value in updates.items()}
        difference = "" if on_devices else _match_memory(task, trace, expected.symbols, placed, found)
        return expected.with_gradients(actual | computed_values(trace, found), given), difference

    with (
        host.users_default_device(),
        stand_ins.lending(model.parameters(), sketched, bool(half.compute_dtype(trace))),
        state.isolated(model, task.training),
        without_hooks(trace.tensors.values()),
        task.replacing_scans(is_traced=False),
        _float32_sums(trace),
        # Fused attention draws where no mode sees it.
        sdpa_kernel(SDPBackend.MATH) if on_devices and trace.draws else contextlib.nullcontext(),
        contextlib.nullcontext() if with_gradients else saved_tensors_hooks(_nothing, _nothing),
    ):
        state.copy_buffers(model)
        try:
            result, difference = run_module()
        except Exception as error:
            raise Mismatch("", f"on a few samples it raises {type(error).__name__}: {error}") from error
    expected.compare(result, lambda name: "gradients", check.DEVICE_FACTOR if on_devices else 1)
    if difference:
        raise Mismatch("", difference)


def _match_memory(
    task: CallTask,
    trace: Trace,
    symbols: Mapping[str, int],
    inputs: Sequence[Tensor],
    found: Sequence[tuple[Leaf, Tensor]],
) -> str:
    """Gives the outputs the memory order of the module's results. Says how those would still differ."""
    memory: ResultMemory = trace.structure.memory
    # The module has got other strides for an expanded input.
    has_strides = all(spacing != EXPANDED for layout in task.layouts for _, spacing in layout)
    for leaf, part in found if has_strides else ():
        root, whole = memory.root_of(leaf), part if leaf.kind == "output" else _torch.view_base(part)
        if root.kind == "output" and whole is not None:
            value = trace.outputs[root.key]
            is_root = whole.shape == tuple(value.shape_at(symbols))
            if is_root and not _has_strides(whole, memory.strides_at(value, symbols)):
                memory.adopt_order(value, whole)
    built = {Leaf("input", index): _on_meta(t.shape, t.stride(), t) for index, t in enumerate(inputs)}
    pairs = list(zip(built.values(), inputs, strict=True))
    for index, value in enumerate(trace.outputs):
        if value in memory.strides:
            strides = memory.strides_at(value, symbols)
            built[Leaf("output", index)] = _on_meta(value.shape_at(symbols), strides, value)
    for index, view in enumerate(memory.views):
        if view.base in built:
            built[Leaf("view", index)] = view.take(built[view.base], symbols)
    pairs += [(built[leaf], part) for leaf, part in found if leaf in built and part.numel()]
    storages = {(_torch.storage_id(own), _torch.storage_id(part)) for own, part in pairs}
    if any(len(set(side)) < len(storages) for side in zip(*storages, strict=True)):
        return "its results share memory in a way that the trace does not show"
    for leaf, part in found if has_strides else ():
        if leaf.kind == "view" and leaf in built and not _has_strides(part, built[leaf].stride()):
            return f"a result has the strides {part.stride()}, and {built[leaf].stride()} in the trace"
    return ""


def _has_strides(tensor: Tensor, strides: Sequence[int]) -> bool:
    found = zip(tensor.shape, tensor.stride(), strides, strict=True)
    return not tensor.numel() or all(size == 1 or own == other for size, own, other in found)


def _on_meta(shape: Sequence[int], strides: Sequence[int], like: Tensor | Value) -> Tensor:
    return torch.empty_strided(shape, strides, dtype=like.dtype, device="meta")


def _nothing(_: object) -> Any:
    """Makes autograd save no tensors."""


def _on_host(trace: Trace, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns the tensors that the trace reads. A device's large weights become stand-ins."""
    return {
        name: stand_ins.on_host(tensors[name]) if name in trace.weights else tensors[name].detach().cpu()
        for name in trace.sources
    }


@contextlib.contextmanager
def without_hooks(tensors: Collection[Tensor]) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for hooks in filter(None, (_torch.tensor_hooks(tensor) for tensor in tensors)):
            stack.callback(hooks.update, dict(hooks))
            hooks.clear()
        yield


def _varied(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
    """Disturbs constant tensors, such as a gate of zeros, which would hide what depends on other samples."""

    @functools.cache  # those of equal blocks share their memory
    def disturbed(shape: torch.Size, dtype: torch.dtype, value: float) -> Tensor:
        noise = torch.rand(shape, dtype=dtype, generator=torch.Generator().manual_seed(0)) / 10
        return value * (1 - noise) if value else noise

    for tensor in tensors:
        value = _only_value(tensor)
        yield tensor if value is None else disturbed(tensor.shape, tensor.dtype, value)


def _only_value(tensor: Tensor) -> float | None:
    """Returns the value of a floating-point tensor whose elements are all equal."""
    if not tensor.is_floating_point() or not tensor.numel():
        return None
    whole = tensor.detach()
    for part in (whole[:1] if whole.dim() else whole, whole):  # the first row usually decides
        low, high = stand_ins.load(part).aminmax()
        if low != high:
            return None
    return float(low)


@host.cpu_by_default()
def check_graphs(
    graphs: CallGraphs,
    example: Sequence[Tensor],
    tensors: Mapping[str, Tensor],
    trained: Collection[str],
    seeded: Collection[Value],
    at: dict[str, int] | None = None,
) -> None:
    """Compares the graphs, run on two unequal microbatches, with the trace. Raises ``Mismatch``.

    Both run on the CPU, wherever the tensors are. Of equal blocks, one is enough.
    """
    bypassed, skipped = equal_blocks.without_equal_blocks(
        graphs.trace, graphs.manifest, graphs.outputs, trained
    )
    divides, own = can_divide(graphs.manifest), _on_host(graphs.trace, tensors)
    example = list(_varied(host.to_host(example)))
    own = dict(zip(own, _varied(own.values()), strict=True))
    if in_float32 := half.compute_dtype(graphs.trace) is not None:
        graphs = replace(graphs, manifest=half.float32_manifest(graphs.manifest))
        dtypes = {entry["name"]: getattr(torch, entry["dtype"]) for entry in graphs.manifest["tensors"]}
        own = {name: stand_ins.cast(own[name], dtype) for name, dtype in dtypes.items()}
        example = list(map(half.widened, example))
    layers = parameter_layers(graphs.manifest)

    def compare(trace: Trace, skipped: Collection[int]) -> None:
        expected = _Reference(trace, example, own, trained, graphs.outputs, seeded, divides, in_float32, at)
        with check.running_graphs(also=RuntimeError):
            actual = _run_graphs(graphs, expected, bool(seeded), skipped)
        expected.compare(actual, lambda name: f"layer {layers.get(name, name)}")

    if skipped:
        with contextlib.suppress(Mismatch):  # a layer may hold more than its block
            _native.call_with_pool(lambda: compare(equal_blocks.shortened(graphs.trace, bypassed), skipped))
            return
    _native.call_with_pool(lambda: compare(graphs.trace, ()))


def _run_graphs(
    graphs: CallGraphs, expected: _Reference, differentiates: bool, skipped: Collection[int]
) -> Outcome:
    """Runs the graphs on the inputs, microbatches and output gradients of the reference."""
    parts, symbols = list(filter(None, expected.parts)), expected.symbols
    native = _native.Model.for_calls(graphs.native, expected.tensors)
    runner = LayerRunner(native, graphs.manifest, expected.tensors, skipped=skipped)
    native.check(expected.inputs)
    found = runner.forward(runner.microbatches(expected.inputs, parts), {})
    outputs = graphs.join(dict(enumerate(found)), parts, symbols)
    result = expected.result(outputs)
    if differentiates:
        of_inputs = runner.backward(graphs.split(expected.seeds(outputs), parts, symbols), result)
        for value in graphs.trace.differentiated:
            key = f"input {graphs.trace.inputs.index(value)}"
            if terms := [each[key] for each in of_inputs if key in each]:
                result.gradients[_leaf_name(value)] = join_input_gradients(value, terms)
    return result
