"""Leaves a model's repeated blocks out of the check of its graphs, so that depth does not lengthen it.

A block may go if a later one has the same operators, both in the trace and in its layer's graphs, but for the
names of its weights. Both sides of the check then pass its input on.
"""

import functools
import itertools
import json
import math
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace

import torch

from ..ir.graph import Node, Value, needed, readers, signature, to_json
from ..ir.model_format import GraphEntry, Manifest, NodeEntry, graphs_of
from ..ir.trace import Trace

_LARGE_ELEMENTS = 1 << 28


def is_large(trace: Trace) -> bool:
    return sum(math.prod(value.shape_at({})) for value in trace.weight_values) >= _LARGE_ELEMENTS


@dataclass
class _Block:
    """A numbered submodule's call that makes one ``result``, from a ``source`` of the same type."""

    path: str
    nodes: list[Node]
    source: Value
    result: Value


def _blocks(trace: Trace, outputs: Sequence[Value], paths: Collection[str]) -> Iterator[_Block]:
    """Yields the blocks among the submodules with these paths."""

    def path_of(node: Node) -> str:
        return next((call.path for call in reversed(node.scope) if call.path in paths), "")

    nodes = needed(trace.nodes, outputs)
    uses, groups = readers(nodes), [(path, list(own)) for path, own in itertools.groupby(nodes, path_of)]
    calls = Counter(path for path, _ in groups)
    for path, own in (group for group in groups if group[0] and calls[group[0]] == 1):
        inside, made = set(own), {value for node in own for value in node.results}
        results = [value for value in made if not inside.issuperset(uses[value])]
        if len(results) == 1 and made.isdisjoint(outputs):
            kind = results[0].dtype, results[0].shape
            sources = {v for node in own for v in node.inputs if v not in made and (v.dtype, v.shape) == kind}
            if len(sources) == 1:
                yield _Block(path, own, sources.pop(), results[0])


@functools.cache
def _place_of_site(op: str) -> int | None:
    namespace, _, name = op.partition("::")
    known = getattr(torch.ops.millrace, name, None) if namespace == "millrace" else None
    names = signature(known.default).names if known else ()
    return names.index("site") if "site" in names else None


def _text(graphs: Sequence[GraphEntry], path: str) -> str:
    """Returns the graphs without what tells equal blocks apart: names of tensors, and random sites."""

    def without_site(node: NodeEntry) -> NodeEntry:
        place = _place_of_site(node["op"])
        return node if place is None else {**node, "args": node["args"][:place] + node["args"][place + 1 :]}

    nodes = [list(map(without_site, each["nodes"])) for each in graphs]
    return json.dumps([nodes, [each["outputs"] for each in graphs]]).replace(f"tensor.{path}.", "own.")


def _traced_form(block: _Block, trained: Collection[str]) -> str:
    made = {value for node in block.nodes for value in node.results}
    read = list(dict.fromkeys(value for node in block.nodes for value in node.inputs if value not in made))
    names = {value: value.name or str(id(value)) for value in read} | {block.source: "source"}
    # Each block starts its key-value cache from an empty constant of its own.
    names |= {value: "empty" for value in read if 0 in value.shape}
    types = [(v.dtype, v.shape, v.encoding, v.name.removeprefix("tensor.") in trained) for v in read]
    return _text([to_json(block.nodes, [block.result], names)], block.path) + repr(types)


def without_equal_blocks(
    trace: Trace, manifest: Manifest, outputs: Sequence[Value], trained: Collection[str]
) -> tuple[dict[Value, Value], set[int]]:
    """Returns the results of the blocks to leave out, each with its replacement, and their layers."""
    layers = {layer["name"]: (index, layer) for index, layer in enumerate(manifest["layers"])}
    bypassed, skipped, forms = dict[Value, Value](), set[int](), set[tuple[str, str]]()
    numbered = {path for path in layers if path.rpartition(".")[2].isdigit()}
    for block in reversed(list(_blocks(trace, outputs, numbered))):
        index, layer = layers[block.path]
        if layer["buffers"] or not index or layer["outputs"] != manifest["layers"][index - 1]["outputs"]:
            continue
        form = _traced_form(block, trained), _text(graphs_of(layer), block.path)
        if form in forms:
            bypassed[block.result] = block.source
            skipped.add(index)
        forms.add(form)
    return bypassed, skipped


def shortened(trace: Trace, bypassed: dict[Value, Value]) -> Trace:
    """Returns a trace in which the ``bypassed`` values are aliases of their replacements."""
    nodes = []
    for node in trace.nodes:
        if skips := [value for value in node.results if value in bypassed]:
            node = Node(torch.ops.aten.alias.default, [bypassed[skips[0]]], [])
            node.set_outputs([skips[0]])
        nodes.append(node)
    return replace(trace, nodes=nodes)
