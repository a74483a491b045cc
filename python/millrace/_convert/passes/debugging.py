"""Prints and verifies a layer between two passes."""

from collections.abc import Iterator

from ... import _torch
from ..ir import sizes
from ..ir.graph import Value, map_leaves, to_json, torch_name
from ..ir.model_format import value_name
from ..ir.trace import Trace
from .cuts import Layer
from .shares import MicrobatchProgram


def _type(value: Value) -> str:
    return f"{torch_name(value.dtype)}[{', '.join(map(sizes.describe, value.shape))}]"


def dump(layer: Layer, program: MicrobatchProgram) -> str:
    names = layer.given_names(program)
    graph, lines = to_json(layer.nodes, layer.results, names), []
    for node, entry in zip(layer.nodes, graph["nodes"], strict=True):
        results = ", ".join(f"{names[value]}: {_type(value)}" for value in node.results)
        arguments = map_leaves(entry["args"], lambda leaf: value_name(leaf) or leaf)
        lines.append(f"  {results} = {entry['op']}({str(arguments)[1:-1]})\n")
    return "".join(lines) + f"  return {', '.join(map(str, graph['outputs']))}\n"


def faults(before: Layer, layer: Layer, trace: Trace, program: MicrobatchProgram) -> Iterator[str]:
    """Yields what is wrong with a layer that a pass has made from ``before``."""
    defined = {*layer.previous, *program.statistics, *trace.inputs, trace.key, *layer.reads.values()}
    computed = set[Value]()
    for index, node in enumerate(layer.nodes):
        if len(node.args) != len(_torch.schema(node.op).arguments):
            yield f"the arguments of node {index} ({node.name}) do not match its schema"
        if not defined.issuperset(node.inputs):
            yield f"node {index} ({node.name}) reads a value that is not defined before it"
        if not computed.isdisjoint(node.results):
            yield f"node {index} ({node.name}) defines a value for the second time"
        defined.update(node.results)
        computed.update(node.results)
    if not defined.issuperset(layer.results):
        yield "an output is not defined"
    at = trace.hints | {"N": trace.hints["B"]}
    old, new = ([(value.dtype, value.shape_at(at)) for value in each.results] for each in (before, layer))
    if old != new:
        yield "the dtypes or shapes of its outputs have changed"
