"""Writes layers in the format of docs/model-folder.md."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

import torch

from ..analysis.exactness import with_exact_convolutions
from ..capture.task import Task
from ..capture.trace import Trace
from ..ir import half, sizes
from ..ir.custom_gradient import nonlinear_gradient
from ..ir.graph import Json, Value, carries_gradient, dependents, flops, needed, to_json, torch_name
from ..ir.sizes import Expr
from ..module import state
from ..rejection import unsupported
from . import fusion
from .backward import Differentiator
from .cuts import Layer
from .shares import Program, mixes_samples


def _type(value: Value | torch.Tensor) -> Json:
    return {"dtype": torch_name(value.dtype), "shape": list(value.shape)}


def _given(layer: Layer, program: Program) -> dict[Value, str]:
    names = {value: f"statistic.{index}" for index, value in enumerate(program.statistics)}
    return names | {value: f"previous.{index}" for index, value in enumerate(layer.previous)}


def _non_negative(size: Expr) -> Expr:
    """The planner evaluates sizes for one sample, at which one such as ``B - 2`` would be negative."""
    return ("max", 0, size) if sizes.has_batch([size]) and sizes.batch_dim([size]) is None else size


def _entry(layer: Layer, parameters: Sequence[str], buffers: Sequence[str], flows: Sequence[bool]) -> Json:
    elements = [sizes.product(node.results[0].shape) for node in layer.nodes if not node.op.is_view]
    terms = [*map(flops, layer.nodes), *elements]
    return {
        "name": layer.name,
        "parameters": list(parameters),
        "buffers": list(buffers),
        "mixes_samples": any(map(mixes_samples, layer.nodes)),
        "flops": sizes.total(_non_negative(sizes.estimate(term)) for term in terms),
        "outputs": [
            _type(value) | {"shape": [_non_negative(size) for size in value.shape], "gradient": flow}
            for value, flow in zip(layer.outputs, flows, strict=True)
        ],
    }


def training_layers(task: Task, trace: Trace, program: Program, layers: Sequence[Layer]) -> list[Json]:
    if node := nonlinear_gradient(trace.nodes):
        reason = (
            f"the backward pass of {node.op.function} is not linear in the gradient, which Trainer scales"
        )
        raise unsupported(node.path, reason, "train it with millrace.parallelize")
    entries = differentiate(trace, program, layers, task.trained, [True], Differentiator(trace.hints))
    if not any(entry["parameters"] for entry in entries):
        reason = "the loss depends on no trainable parameter"
        raise unsupported("", reason, "check requires_grad and the optimizer's parameters")
    return entries


def differentiate(
    trace: Trace,
    program: Program,
    layers: Sequence[Layer],
    parameters: Collection[str],
    flows: Sequence[bool],
    differentiator: Differentiator,
) -> list[Json]:
    """``flows`` tells which of the program's outputs receive a gradient."""
    trained = {value: name for name, value in trace.sources.items() if name in parameters}
    reached = dependents(program.nodes, [*trained, *trace.differentiated], carries_gradient)
    varying = {value for value in reached if value.dtype.is_floating_point or value.dtype.is_complex}
    entries, learning = [], set[str]()
    for layer in reversed(layers):
        with_inputs = replace(layer, previous=layer.previous + trace.differentiated)
        graphs, weights = differentiator.graphs(with_inputs, _given(layer, program), varying, flows)
        graphs[0] = with_exact_convolutions(graphs[0], layer.nodes)
        names = [trained[value] for value in weights]
        entry = _entry(layer, names, list(layer.updates), flows)
        entries.append(
            entry | dict(zip(("forward", "input_gradient", "weight_gradient"), graphs, strict=True))
        )
        learning.update(name for name, gradient in zip(names, graphs[2]["outputs"], strict=True) if gradient)
        flows = [gradient is not None for gradient in graphs[1]["outputs"][: len(layer.previous)]]
    for entry in entries:
        pairs = zip(entry["parameters"], entry["weight_gradient"]["outputs"], strict=True)
        kept = {name: gradient for name, gradient in pairs if name in learning}
        entry["parameters"], entry["weight_gradient"]["outputs"] = list(kept), list(kept.values())
    return entries[::-1]


def forward_layers(program: Program, layers: Sequence[Layer], training: Sequence[Json]) -> list[Json]:
    entries = []
    for layer, trained in zip(layers, training, strict=True):
        entry = _entry(layer, trained["parameters"], trained["buffers"], [False] * len(layer.outputs))
        forward = to_json(fusion.fused_nodes(layer), layer.outputs, _given(layer, program))
        entries.append(entry | {"forward": with_exact_convolutions(forward, layer.nodes)})
    return entries


def guards(conditions: Mapping[Expr, str], skipped: Collection[Expr] = ()) -> list[Json]:
    """The model saw the whole batch, so its conditions are on ``N``."""
    entries = []
    for condition, line in conditions.items():
        if condition not in skipped:
            whole = sizes.substitute(condition, {"B": "N"})
            text = sizes.describe(whole) + (f", the branch that was converted at {line}" if line else "")
            entries.append({"holds": whole, "text": text})
    return entries


def state_names(model: torch.nn.Module, tensors: Mapping[str, torch.Tensor]) -> dict[str, list[str]]:
    """Each tensor's keys in the state dict of the model without ``torch.compile``."""
    names = defaultdict(list)
    first = {id(tensor): name for name, tensor in tensors.items()}
    for key, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, torch.Tensor):
            names[first.get(id(tensor), key)].append(state.uncompiled_name(key))
    return names


def header(name: str, dtype: str, purpose: str, inputs: Sequence[str], trace: Trace) -> Json:
    return {
        "artifact": "model",
        "version": 1,
        "name": name,
        "dtype": dtype,
        "purpose": purpose,
        "inputs": [{"name": own} | _type(value) for own, value in zip(inputs, trace.inputs, strict=True)],
        "example": trace.hints,
        "guards": [],
    }


def graphs(
    program: Program,
    layers: list[Json],
    tensors: Mapping[str, Value | torch.Tensor],
    keys: Mapping[str, list[str]],
) -> Json:
    kinds = {name: "parameter" for layer in layers for name in layer["parameters"]}
    kinds |= {name: "buffer" for layer in layers for name in layer["buffers"]}
    statistics = needed(program.nodes, program.statistics)
    return {
        "tensors": [
            {
                "name": name,
                "kind": kinds.get(name, "constant"),
                **_type(tensor),
                "state_names": keys.get(name, []),
            }
            for name, tensor in tensors.items()
        ],
        "whole_batch": program.whole_batch,
        "statistics": with_exact_convolutions(to_json(statistics, program.statistics, {}), statistics),
        "layers": layers,
    }


def assemble(
    task: Task, trace: Trace, program: Program, layers: list[Json], tensors: Mapping[str, torch.Tensor]
) -> Json:
    dtype = half.master_dtype(tensors[name] for layer in layers for name in layer["parameters"])
    result = header(
        type(state.uncompiled(task.model)).__name__, torch_name(dtype), task.purpose, task.names, trace
    )
    return result | graphs(program, layers, tensors, state_names(task.model, tensors))
