"""Traces a layer through autograd into its forward, input-gradient and weight-gradient graphs."""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

import torch

from ..._errors import Error
from ..capture import float32_regions
from ..capture.recorder import Recorder
from ..capture.symbolic import Symbols
from ..capture.tracer import TraceError
from ..ir.graph import ModuleCall, Node, Value, aten, bind, dependents, needed, shape_argument, to_json
from ..ir.model_format import GraphEntry
from ..rejection import unsupported
from . import identities, pipeline, wide_rows
from .cuts import Layer


@dataclass
class _LayerGraphs:
    """The nodes and outputs of the three graphs, which read ``sources``."""

    sources: list[Value]
    nodes: list[list[Node]]
    outputs: list[list[Value | None]]
    first_site: int


class Differentiator:
    """Traces each distinct layer once: the blocks of a transformer differ only in their weights."""

    def __init__(self, hints: Mapping[str, int]) -> None:
        self._symbols = Symbols({**hints, "N": hints["B"]})
        self._known: dict[str, _LayerGraphs] = {}

    def graphs(
        self, layer: Layer, names: Mapping[Value, str], varying: Collection[Value], flows: Sequence[bool]
    ) -> tuple[list[GraphEntry], list[Value]]:
        """Returns the three graphs, and the weights that the third has an entry for.

        ``names`` names what the layer is given, ``varying`` is what may need a gradient, and
        ``flows`` tells which outputs receive one.
        """
        results = {value for node in layer.unfused for value in node.results}
        read = [*(value for node in layer.unfused for value in node.inputs), *layer.results]
        sources = list(dict.fromkeys([*layer.previous, *(value for value in read if value not in results)]))
        weights = [value for value in sources if value in varying and value not in layer.previous]
        first_site = next((node.site for node in layer.nodes if node.site is not None), 0)
        buffers = [layer.reads[name] for name in layer.updates if name in layer.reads]
        steady = [value in layer.reads.values() and value not in buffers for value in sources]
        numbers = {value: str(index) for index, value in enumerate(sources)}
        form = to_json(_shift_sites(layer.nodes, -first_site), layer.results, numbers)
        types = [(str(value.dtype), value.shape, value in varying) for value in sources]
        key = json.dumps([form, types, steady, flows, len(layer.previous)])
        if key not in self._known:
            self._known[key] = self._trace(layer, sources, varying, steady, flows, first_site)
        known = self._known[key]
        local = {own: names.get(value, value.name) for own, value in zip(known.sources, sources, strict=True)}
        used = {value for nodes in known.nodes for node in nodes for value in node.inputs}
        used.update(value for outputs in known.outputs for value in outputs if value)
        pairs = zip(known.nodes, known.outputs, strict=True)
        shift = first_site - known.first_site
        graphs = [to_json(_shift_sites(nodes, shift), outputs, local, used) for nodes, outputs in pairs]
        return graphs, weights

    def _trace(
        self,
        layer: Layer,
        sources: list[Value],
        varying: Collection[Value],
        steady: list[bool],
        flows: Sequence[bool],
        first_site: int,
    ) -> _LayerGraphs:
        symbols = self._symbols
        recorder = Recorder(symbols)
        recorder.scope = (ModuleCall(layer.name, "", 0),)
        own = [Value(value.dtype, value.shape) for value in sources]
        fakes = {
            value: recorder.given(copy).requires_grad_(value in varying)
            for value, copy in zip(sources, own, strict=True)
        }
        seeds = {
            value: recorder.given(Value(value.dtype, value.shape, name=f"gradient.{index}"))
            for index, value in enumerate(layer.outputs)
            if flows[index]
        }
        targets = [value for value in sources if value in varying]
        found = {}
        try:
            # The trace has the guards already, from `derivatives`.
            with recorder, symbols.suppress_guards(), torch.enable_grad():
                float32_regions.replay_marked(layer.nodes, fakes, symbols.size, recorder.nodes)
                count = len(recorder.nodes)
                roots = [value for value in seeds if fakes[value].requires_grad]
                if roots:
                    gradients = torch.autograd.grad(
                        [fakes[value] for value in roots],
                        [fakes[value] for value in targets],
                        [seeds[value] for value in roots],
                        allow_unused=True,
                    )
                    values = [None if each is None else recorder.value(each) for each in gradients]
                    found = dict(zip(targets, recorder.checks.attach(values), strict=True))
        except Error:
            raise
        except Exception as error:
            text = str(error).strip().partition("\n")[0]
            reason = f"tracing its backward pass raised {type(error).__name__}: {text}"
            raise TraceError(unsupported(layer.name, reason, _ADVICE)) from error
        if symbols.fixed:
            reason = "its backward pass can be traced for one batch size only"
            raise TraceError(unsupported(layer.name, reason, _ADVICE))
        outputs: list[list[Value | None]] = [
            [recorder.value(fakes[value]) for value in layer.results],
            [found.get(value) for value in layer.previous],
            [found.get(value) for value in targets if value not in layer.previous],
        ]
        fixed = {copy for copy, is_steady in zip(own, steady, strict=True) if is_steady}
        weights = {
            copy for copy, value in zip(own, sources, strict=True) if copy in fixed and value in varying
        }
        disabled = pipeline.switches()[0]
        if pipeline.IDENTITIES not in disabled:
            identities.bypass_identities(recorder.nodes, (value for each in outputs for value in each))
        nodes = _split(recorder.nodes[:count], recorder.nodes[count:], outputs, fixed, weights)
        if pipeline.WIDE_ROWS not in disabled:
            nodes = list(map(wide_rows.group_wide_rows, nodes))
        return _LayerGraphs(own, nodes, outputs, first_site)


_ADVICE = "replace the operator with an equivalent one"


def _shift_sites(nodes: Sequence[Node], shift: int) -> list[Node]:
    """Renumbers the random sites, in shallow copies that share their results with the originals."""
    result = list(nodes)
    for index, node in enumerate(nodes):
        if node.site is not None:
            result[index] = replace(node, args=list(node.args), outputs=[])
            result[index].set_outputs(node.outputs)
            result[index].set("site", node.site + shift)
    return result


def _separate_products(nodes: Sequence[Node]) -> list[Node]:
    """Gives a convolution's weight gradient a node of its own, which needs only the weight's shape."""
    result = []
    for node in nodes:
        if node.name == "native_batch_norm_backward" and node.named["train"]:
            node.set("running_mean", None)
            node.set("running_var", None)
        if node.name == "convolution_backward":
            weight, mask = node.named["weight"], node.named["output_mask"]
            blank = Value(weight.dtype, weight.shape)
            empty = aten.empty.memory_format
            result.append(
                Node(empty, bind(empty, [shape_argument(weight.shape)], {"dtype": weight.dtype}), [blank])
            )
            product = replace(node, args=list(node.args), outputs=[None, *node.outputs[1:]])
            product.set("weight", blank)
            product.set("output_mask", [False, *mask[1:]])
            node.set_outputs([node.outputs[0], None, None])
            node.set("output_mask", [mask[0], False, False])
            result.append(product)
        result.append(node)
    return result


def _split(
    forward: list[Node],
    backward: list[Node],
    outputs: list[list[Value | None]],
    steady: set[Value],
    weights: set[Value],
) -> list[list[Node]]:
    """Divides the nodes among the three graphs. The second also gets whatever reads a weight.

    It repeats what the forward pass computed from the model's tensors alone, so that no weight
    is saved and the backward pass can use a newer version.
    """
    everything = [value for node in forward for value in node.inputs]
    changing = dependents(
        forward, [value for value in everything if value.node is None and value not in steady]
    )
    from_weights = dependents(forward, weights) - changing
    copies: dict[Value, Value] = {}
    repeated = [node.copy(copies) for node in forward if not from_weights.isdisjoint(node.results)]
    for node in backward:
        node.args = node.arguments(copies)
    backward = needed([*repeated, *_separate_products(backward)], [*outputs[1], *outputs[2]])
    held = weights | set(copies.values())
    readers = [value for node in backward if not held.isdisjoint(node.inputs) for value in node.results]
    early = needed(backward, [*outputs[1], *readers])
    taken = set(early)
    late = [node for node in backward if node not in taken]
    saved = [value for node in backward for value in node.inputs]
    return [needed(forward, [*outputs[0], *saved]), early, late]
