"""The layers that compute some of a trace's values, and how their microbatches are joined."""

import json
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

import torch
from torch import Tensor

from ..ir import half, sizes
from ..ir.graph import Node, Value, dependents, map_leaves, needed, to_json
from ..ir.model_format import GraphEntry, Header, JsonArgument, Manifest, has_batch_norm, value_name
from ..ir.sizes import JsonExpr
from ..ir.trace import Trace
from ..module.copies import contiguous_clones
from ..passes import cuts, manifest, shares
from ..passes.backward import Differentiator

Join = str | list[JsonExpr]
_SYMMETRIC = {"all", "amax", "amin", "any", "count_nonzero", "max", "mean", "min", "sum"}


class CallResult(Protocol):
    """What a phase of a call has computed. Outputs are by microbatch, and inputs by index and microbatch."""

    @property
    def outputs(self) -> Mapping[int, Sequence[Tensor]]: ...
    @property
    def weight_gradients(self) -> Mapping[str, Tensor]: ...
    @property
    def input_gradients(self) -> Mapping[tuple[int, int], Tensor]: ...


@dataclass
class CallGraphs:
    """``joins`` says for each of ``outputs`` how the microbatches' tensors make the whole.

    That is their ``sum``, their ``mean`` by samples, the ``first`` of equal ones, or a concatenation. The
    last is a list that holds the number of rows, in each of which the samples follow one another.
    ``may_reorder`` says that equal rows are shared, and that the order of the samples changes no result.
    """

    trace: Trace
    outputs: list[Value]
    manifest: Manifest
    joins: list[Join]
    may_reorder: bool

    @property
    def native(self) -> tuple[str, list[int]]:
        return json.dumps(self.manifest), list(map(self.trace.inputs.index, self.trace.differentiated))

    @property
    def mixes_samples(self) -> bool:
        return has_batch_norm(self.manifest)

    def join(
        self,
        found: Mapping[int, Sequence[Tensor]],
        parts: Sequence[int],
        symbols: Mapping[str, int],
        samples: Tensor | None = None,
    ) -> dict[Value, Tensor]:
        """Returns new tensors, into which the user may write. The microbatches had ``samples`` in turn."""
        order, joined, single = sorted(found), {}, {}
        for index, (value, kind) in enumerate(zip(self.outputs, self.joins, strict=True)):
            pieces = [found[microbatch][index] for microbatch in order]
            if kind == "first" or (len(pieces) == 1 and samples is None):
                whole = single[value] = pieces[0]
            elif isinstance(kind, str):
                whole = torch.zeros_like(pieces[0], dtype=half.widened(pieces[0].dtype))
                for microbatch, piece in zip(order, pieces, strict=True):
                    whole.add_(piece, alpha=parts[microbatch] / symbols["B"] if kind == "mean" else 1)
                whole = whole.to(pieces[0].dtype)
            else:
                whole = pieces[0].new_empty(value.shape_at(symbols))
                rows = sizes.evaluate(kind[0], symbols)
                if whole.numel() and samples is not None:
                    places = iter(samples.tolist())
                    for microbatch, piece in zip(order, pieces, strict=True):
                        for sample in piece.reshape(rows, parts[microbatch], -1).unbind(1):
                            whole.view(rows, len(samples), -1)[:, next(places)] = sample
                elif whole.numel():
                    torch.cat([piece.reshape(rows, -1) for piece in pieces], 1, out=whole.view(rows, -1))
            joined[value] = whole
        return joined | contiguous_clones(single)

    def split(
        self,
        gradients: Mapping[Value, Tensor],
        parts: Sequence[int],
        symbols: Mapping[str, int],
        samples: Tensor | None = None,
    ) -> list[list[Tensor | None]]:
        """Returns the gradients of each microbatch's outputs. ``samples`` is as for ``join``."""
        result: list[list[Tensor | None]] = [[None] * len(self.outputs) for _ in parts]
        for value, gradient in gradients.items():
            index, first = self.outputs.index(value), 0
            kind, gradient = self.joins[index], gradient.resolve_conj().resolve_neg()
            for own, part in zip(result, parts, strict=True):
                if kind == "sum" or (part == symbols["B"] and samples is None):
                    own[index] = gradient
                elif isinstance(kind, str):
                    own[index] = gradient * (part / symbols["B"])
                elif part:
                    rows = gradient.reshape(sizes.evaluate(kind[0], symbols), symbols["B"], -1)
                    span = slice(first, first + part)
                    rows = rows[:, span if samples is None else samples[span]]
                    own[index] = rows.reshape(value.shape_at({**symbols, "B": part}))
                first += part
        return result

    def gradients(self, result: CallResult) -> dict[Value, Tensor]:
        of_weights, of_inputs = result.weight_gradients, result.input_gradients
        found = {self.trace.sources[name]: gradient for name, gradient in of_weights.items()}
        for index in {index for index, _ in of_inputs}:
            value = self.trace.inputs[index]
            pieces = [of_inputs[key] for key in sorted(of_inputs) if key[0] == index]
            found[value] = join_input_gradients(value, pieces)
        return found


def join_input_gradients(value: Value, pieces: list[Tensor]) -> Tensor:
    """Returns an input's gradient, given that of each microbatch."""
    return torch.cat(pieces) if sizes.has_batch(value.shape) else torch.stack(pieces).sum(0)


def bytes_at(value: Value, symbols: Mapping[str, int]) -> int:
    return math.prod(value.shape_at(symbols)) * value.dtype.itemsize


def build(
    trace: Trace,
    header: Header,
    trained: Collection[str],
    outputs: list[Value],
    seeded: Collection[Value],
    program: shares.MicrobatchProgram,
    layers: Sequence[cuts.Layer],
) -> CallGraphs:
    """Writes the layers that compute ``outputs``. Those that are ``seeded`` get a gradient."""
    if seeded:
        flows = [value in seeded for value in outputs]
        entries = manifest.differentiate(trace, program, layers, trained, flows, PassThrough(trace.hints))
    else:
        entries = manifest.forward_layers(program, layers, [])
        for layer, entry in zip(layers, entries, strict=True):
            entry["input_gradient"] = to_json([], [None] * len(layer.previous + trace.differentiated), {})
            entry["weight_gradient"] = to_json([], [], {})
    result = manifest.complete(header, program, entries, trace.sources, {})
    shares_rows = any(node.name == "equal_rows" for layer in layers for node in layer.nodes)
    may_reorder = shares_rows and _ignores_order(trace, program)
    return CallGraphs(trace, outputs, result, _joins(trace, outputs, program), may_reorder)


def _ignores_order(trace: Trace, program: shares.MicrobatchProgram) -> bool:
    """Whether the samples may run in any order. In a divisible batch, only statistics can depend on it."""
    if program.why_undivided or trace.draws or trace.differentiated or trace.updates:
        return False

    def has_samples(values: Sequence[Value]) -> bool:
        return any(sizes.has_batch(value.shape) for value in values)

    def is_symmetric(node: Node) -> bool:
        if has_samples(node.results):
            return node.name != "arange"
        return not has_samples(node.inputs) or (node.name in _SYMMETRIC and len(node.results) == 1)

    statistics = needed(program.nodes, program.statistics)
    return all(map(is_symmetric, statistics)) and not any(map(shares.mixes_samples, program.nodes))


def _joins(trace: Trace, outputs: list[Value], program: shares.MicrobatchProgram) -> list[Join]:
    if program.why_undivided:
        return ["first"] * len(outputs)
    normalized = [value for node in filter(shares.mixes_samples, trace.nodes) for value in node.results]
    per_part = dependents(trace.nodes, normalized)

    def join(value: Value, is_partial: bool) -> Join:
        if sizes.has_batch(value.shape):
            return [program.repeats[value]]
        return "sum" if is_partial else "mean" if value in per_part else "first"

    return list(map(join, outputs, program.partial))


class PassThrough(Differentiator):
    """Hides what a layer only hands on, such as earlier keys and values, so that blocks stay alike."""

    def graphs(
        self, layer: cuts.Layer, names: Mapping[Value, str], varying: Collection[Value], flows: Sequence[bool]
    ) -> tuple[list[GraphEntry], list[Value]]:
        read = {value for node in layer.nodes for value in node.inputs}
        unread = set(layer.previous) - read
        idle = {value for value, flow in zip(layer.outputs, flows, strict=True) if not flow} & unread
        kept = [index for index, value in enumerate(layer.outputs) if value not in idle]
        inner = replace(
            layer,
            previous=[v for v in layer.previous if v not in idle],
            outputs=[layer.outputs[i] for i in kept],
        )
        graphs, weights = super().graphs(inner, names, varying, [flows[index] for index in kept])
        renamed = {f"gradient.{own}": f"gradient.{index}" for own, index in enumerate(kept)}

        def rename(leaf: JsonArgument) -> JsonArgument:
            return {"value": renamed[value_name(leaf)]} if value_name(leaf) in renamed else leaf

        for graph in graphs[1:]:
            graph["outputs"] = [name and renamed.get(name, name) for name in graph["outputs"]]
            for node in graph["nodes"]:
                node["args"] = map_leaves(node["args"], rename)
        forward, backward = (iter(graph["outputs"]) for graph in graphs[:2])
        graphs[0]["outputs"] = [names.get(v, v.name) if v in idle else next(forward) for v in layer.outputs]
        graphs[1]["outputs"] = [None if value in idle else next(backward) for value in layer.previous]
        return graphs, weights
