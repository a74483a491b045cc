"""Writes the graphs with which a layer runs on a part of each sequence (docs/splitting.md).

They are the manifest's member ``sequence``. ``division`` rewrites a layer's forward graph, and autograd
derives the backward graphs from that. Only two operators read the other parts: model/ops/ring_attention, and
the sum over parts. To plans and workers a sequence is one more dimension of a layer's split, beside samples,
rows, columns and channels (model/transforms/tiled_layer).
"""

from collections.abc import Sequence
from dataclasses import replace

import torch

from ...analysis.exactness import with_exact_convolutions
from ...capture.tracer import TraceError
from ...ir import sizes
from ...ir.graph import Value, to_json
from ...ir.model_format import GraphEntry, LayerEntry, Manifest, SequenceLayerEntry
from ...ir.trace import Trace
from .. import pipeline
from ..backward import Differentiator
from ..cuts import Layer
from ..shares import MicrobatchProgram
from .division import OWN_LENGTH, StaysWhole, divided, token_dim


def add_sequence_graphs(
    manifest: Manifest,
    trace: Trace,
    program: MicrobatchProgram,
    like: Sequence[LayerEntry] = (),
    differentiator_type: type[Differentiator] = Differentiator,
) -> None:
    """Adds them to the manifest of this program, if a length may vary. ``like`` has given its cuts."""
    layers = pipeline.layers_of(trace, program, like, pipeline.BEFORE_ROWS)
    if (length := _length(trace, layers)) is None:
        return
    positions = Value(torch.int64, (OWN_LENGTH,), name="positions")
    hints = trace.hints | {OWN_LENGTH: max(2, trace.hints[length] // 2)}
    trace = replace(trace, inputs=[*trace.inputs, positions], hints=hints)
    differentiator = differentiator_type(hints)
    entries = []
    for layer, whole in zip(layers, manifest["layers"], strict=True):
        entry: SequenceLayerEntry = {"token_dims": [token_dim(value, length) for value in layer.outputs]}
        try:
            part = divided(layer, length, positions)
            (part,) = pipeline.rewritten(trace, program, [part], pipeline.AFTER_ROWS)
            graphs = _graphs(part, whole, trace, program, differentiator)
        except StaysWhole as reason:
            entry["whole"] = str(reason)
        except TraceError:
            entry["whole"] = "its backward pass cannot be traced for a part of the tokens"
        else:
            entry["key_value_bytes"] = _key_value_bytes(layer)
            entry["forward"] = with_exact_convolutions(graphs[0], part.nodes)
            if len(graphs) > 1:
                entry["input_gradient"], entry["weight_gradient"] = graphs[1:]
        entries.append(entry)
    manifest["sequence"] = {"length": length, "layers": entries}


def _length(trace: Trace, layers: Sequence[Layer]) -> str | None:
    """Returns the symbol of the first attention's length, or else the first that may vary."""
    lengths = [node.args[0].shape[2] for layer in layers for node in layer.nodes if node.name == "attention"]
    return next((size for size in [*lengths, *trace.hints] if isinstance(size, str) and size != "B"), None)


def _key_value_bytes(layer: Layer) -> sizes.Expr:
    operands = [value for node in layer.nodes if node.name == "attention" for value in node.args[1:3]]
    return sizes.total(sizes.product([value.dtype.itemsize, *value.shape]) for value in operands)


def _graphs(
    part: Layer, whole: LayerEntry, trace: Trace, program: MicrobatchProgram, differentiator: Differentiator
) -> list[GraphEntry]:
    """Returns the graphs that ``whole`` has, with gradients for the same inputs and parameters."""
    names, flows = part.given_names(program), [output["gradient"] for output in whole["outputs"]]
    if not any(flows):
        empty = filter(None, (whole.get("input_gradient"), whole.get("weight_gradient")))
        return [to_json(part.nodes, part.outputs, names), *empty]
    part = replace(part, previous=part.previous + trace.differentiated)
    wanted = [name is not None for name in whole["input_gradient"]["outputs"]]
    parameters = [trace.sources[name] for name in whole["parameters"]]
    varying = {*parameters, *(value for value, flag in zip(part.previous, wanted, strict=True) if flag)}
    graphs, weights = differentiator.graphs(part, names, varying, flows)
    if [name is not None for name in graphs[1]["outputs"]] != wanted:
        raise StaysWhole("a part of the tokens would have gradients for other inputs")
    gradients = dict(zip(weights, graphs[2]["outputs"], strict=True))
    graphs[2]["outputs"] = [gradients.get(value) for value in parameters]
    return graphs
