"""Writes layers in the format of docs/model-folder.md."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

import torch

from ..._quantized import encoding_of
from ..analysis.exactness import with_exact_convolutions
from ..capture.tracer import Traceable
from ..ir import half, sizes
from ..ir.graph import Value, carries_gradient, dependents, flops, needed, to_json, torch_name
from ..ir.model_format import (
    GraphEntry,
    GuardEntry,
    Header,
    LayerEntry,
    Manifest,
    TensorEntry,
    TypeEntry,
    encoded_tensors,
    tensors_read,
)
from ..ir.sizes import Expr
from ..ir.trace import Trace
from ..module import stand_ins, state
from ..rejection import unsupported
from .backward import Differentiator
from .cuts import Layer
from .shares import MicrobatchProgram, mixes_samples


def _type(value: Value | torch.Tensor) -> TypeEntry:
    return {"dtype": torch_name(value.dtype), "shape": list(value.shape)}


def _non_negative(size: Expr) -> Expr:
    """Clamps a size such as ``B - 2`` at 0, because the planner evaluates sizes for one sample."""
    return ("max", 0, size) if sizes.has_batch([size]) and sizes.batch_dim([size]) is None else size


def _entry(
    layer: Layer,
    parameters: Sequence[str],
    buffers: Sequence[str],
    flows: Sequence[bool],
    forward: GraphEntry,
) -> LayerEntry:
    elements = [sizes.product(node.results[0].shape) for node in layer.unfused if not node.op.is_view]
    terms = [*map(flops, layer.unfused), *elements]
    return {
        "name": layer.name,
        "parameters": list(parameters),
        "buffers": list(buffers),
        "mixes_samples": any(map(mixes_samples, layer.nodes)),
        "flops": sizes.total(_non_negative(sizes.estimate(term)) for term in terms),
        "outputs": [
            {**_type(value), "shape": [_non_negative(size) for size in value.shape], "gradient": flow}
            for value, flow in zip(layer.outputs, flows, strict=True)
        ],
        "forward": with_exact_convolutions(forward, layer.nodes),
    }


def differentiate(
    trace: Trace,
    program: MicrobatchProgram,
    layers: Sequence[Layer],
    parameters: Collection[str],
    flows: Sequence[bool],
    differentiator: Differentiator,
) -> list[LayerEntry]:
    """Writes the layers with their backward graphs. ``flows`` tells which outputs receive a gradient."""
    trained = {value: name for name, value in trace.sources.items() if name in parameters}
    reached = dependents(program.nodes, [*trained, *trace.differentiated], carries_gradient)
    varying = {value for value in reached if value.is_differentiable}
    entries, learning = [], set[str]()
    for layer in reversed(layers):
        with_inputs = replace(layer, previous=layer.previous + trace.differentiated)
        graphs, weights = differentiator.graphs(with_inputs, layer.given_names(program), varying, flows)
        names = [trained[value] for value in weights]
        entries.append(entry := _entry(layer, names, list(layer.updates), flows, graphs[0]))
        entry["input_gradient"], entry["weight_gradient"] = graphs[1:]
        learning.update(name for name, gradient in zip(names, graphs[2]["outputs"], strict=True) if gradient)
        flows = [gradient is not None for gradient in graphs[1]["outputs"][: len(layer.previous)]]
    for entry in entries:
        pairs = zip(entry["parameters"], entry["weight_gradient"]["outputs"], strict=True)
        kept = {name: gradient for name, gradient in pairs if name in learning}
        entry["parameters"], entry["weight_gradient"]["outputs"] = list(kept), list(kept.values())
    return entries[::-1]


def forward_layers(
    program: MicrobatchProgram, layers: Sequence[Layer], like: Sequence[LayerEntry]
) -> list[LayerEntry]:
    """Writes the layers' forward graphs. They list the parameters and buffers of ``like``, if it has any."""
    entries = []
    for index, layer in enumerate(layers):
        parameters, buffers = (like[index]["parameters"], like[index]["buffers"]) if like else ([], [])
        forward = to_json(layer.nodes, layer.outputs, layer.given_names(program))
        entries.append(_entry(layer, parameters, buffers, [False] * len(layer.outputs), forward))
    return entries


def guards(conditions: Mapping[Expr, str], skipped: Collection[Expr] = ()) -> list[GuardEntry]:
    """Writes the conditions on sizes. The model saw the whole batch, so they are conditions on ``N``."""
    entries = list[GuardEntry]()
    for condition, line in conditions.items():
        if condition not in skipped:
            whole = sizes.substitute(condition, {"B": "N"})
            text = sizes.describe(whole) + (f", the branch that was converted at {line}" if line else "")
            entries.append({"holds": whole, "text": text})
    return entries


def state_names(model: torch.nn.Module, tensors: Mapping[str, torch.Tensor]) -> dict[str, list[str]]:
    """Returns each tensor's keys in the state dict of the model without ``torch.compile``."""
    names = defaultdict(list)
    first = {id(tensor): name for name, tensor in tensors.items()}
    with stand_ins.lending_from(model):
        entries = model.state_dict(keep_vars=True)
    for key, tensor in entries.items():
        if isinstance(tensor, torch.Tensor):
            names[first.get(id(tensor), key)].append(state.uncompiled_name(key))
    return names


def header(name: str, dtype: str, purpose: str, inputs: Sequence[str], trace: Trace) -> Header:
    return {
        "artifact": "model",
        "version": 1,
        "name": name,
        "dtype": dtype,
        "purpose": purpose,
        "inputs": [{"name": own, **_type(value)} for own, value in zip(inputs, trace.inputs, strict=True)],
        "example": trace.hints,
        "guards": [],
    }


def tensor_entry(name: str, kind: str, tensor: Value | torch.Tensor, keys: list[str]) -> TensorEntry:
    """Lists a quantized weight as its codes."""
    entry: TensorEntry = {
        "name": name,
        "kind": kind,
        "dtype": torch_name(tensor.dtype),
        "shape": list(tensor.shape),
        "state_names": keys,
    }
    if encoding := tensor.encoding if isinstance(tensor, Value) else encoding_of(tensor):
        entry["encoding"] = {
            "format": encoding.format,
            "columns": encoding.columns,
            "roundings": list(map(torch_name, encoding.roundings)),
            "dtype": entry["dtype"],
        }
        entry["dtype"], entry["shape"][-1] = "uint8", encoding.row_bytes
    return entry


def complete(
    start: Header,
    program: MicrobatchProgram,
    layers: list[LayerEntry],
    tensors: Mapping[str, Value | torch.Tensor],
    keys: Mapping[str, list[str]],
) -> Manifest:
    kinds = {name: "parameter" for layer in layers for name in layer["parameters"]}
    kinds |= {name: "buffer" for layer in layers for name in layer["buffers"]}
    statistics = needed(program.nodes, program.statistics)
    result: Manifest = {
        **start,
        "tensors": [
            tensor_entry(name, kinds.get(name, "constant"), tensor, keys.get(name, []))
            for name, tensor in tensors.items()
        ],
        "whole_batch": program.why_undivided,
        "statistics": with_exact_convolutions(to_json(statistics, program.statistics, {}), statistics),
        "layers": layers,
    }
    for name in encoded_tensors(result) & tensors_read(result["statistics"]):
        reason = f"a statistic of the whole batch reads the quantized weight '{name}'"
        raise unsupported("", reason, "leave that weight unquantized")
    return result


def assemble(
    task: Traceable, purpose: str, trace: Trace, program: MicrobatchProgram, layers: list[LayerEntry]
) -> Manifest:
    """Writes a manifest that lists all of the model's tensors, with their keys in its state dict."""
    dtype = half.master_dtype(trace.tensors[name] for layer in layers for name in layer["parameters"])
    name = type(state.uncompiled(task.model)).__name__
    start = header(name, torch_name(dtype), purpose, task.names, trace)
    return complete(start, program, layers, trace.tensors, state_names(task.model, trace.tensors))
