"""Handles models with 16-bit weights or under autocast: their means, and float32 graphs for the checks.

Rounding to 16 bits would hide a wrong graph. So only the trace is compared with the module in 16 bits, where
both call the same operators. The graphs are compared with the trace in float32, at its tolerance.
"""

import itertools
import json
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from ... import _torch
from . import sizes
from .graph import Node, Value, aten, bind, map_leaves, torch_name
from .model_format import GraphEntry, JsonArgument, Manifest, NodeEntry, graphs_of, value_name
from .trace import Trace

DTYPES = (torch.bfloat16, torch.float16)  # the coarser first

_NAMES = tuple(map(torch_name, DTYPES))
_SUMS = {"mm", "addmm", "bmm", "baddbmm", "_grouped_mm", "nll_loss_forward", "nll_loss2d_forward"}
_GRADIENT_SUMS = {"convolution_backward", "embedding_dense_backward", "native_layer_norm_backward"}
_MEAN = 1


def coarsest(dtypes: Iterable[torch.dtype]) -> torch.dtype | None:
    """Returns the least precise 16-bit dtype among these, or None if none has 16 bits."""
    return next(filter(set(dtypes).__contains__, DTYPES), None)


def compute_dtype(trace: Trace) -> torch.dtype | None:
    """Returns the ``coarsest`` of the weights, or else the inputs, and of what the operators compute.

    A value that is only rounded to 16 bits and widened again does not count.
    """
    computing = (node for node in trace.nodes if node.inputs and not node.op.is_view)
    results = [value for node in computing if node.name != "_to_copy" for value in node.results]
    return coarsest(value.dtype for value in [*(trace.weight_values or trace.inputs), *results])


def manifest_dtype(manifest: Manifest) -> torch.dtype | None:
    """Returns the ``coarsest`` dtype of its tensors and of the casts in its forward graphs."""
    nodes = (node for layer in manifest["layers"] for node in layer["forward"]["nodes"])
    casts = [node["args"][1] for node in nodes if node["op"] == "aten::_to_copy"]
    tensors = [entry.get("encoding", entry) for entry in manifest["tensors"]]
    return coarsest(getattr(torch, entry["dtype"]) for entry in (*tensors, *casts) if entry)


def has_float16(trace: Trace) -> bool:
    """Returns whether the trace uses float16, in which a gradient may underflow unless the loss is scaled."""
    values = (value for node in trace.nodes for value in (*node.inputs, *node.results))
    return any(value.dtype == torch.float16 for value in values)


def master_dtype(trained: Iterable[Tensor]) -> torch.dtype:
    """Returns the dtype in which the workers keep these parameters and their optimizer state."""
    return torch.float64 if any(tensor.dtype == torch.float64 for tensor in trained) else torch.float32


def widened(item: Any) -> Any:
    """Converts a tensor or dtype of 16 bits to float32, and returns anything else as it is."""
    if isinstance(item, Tensor):
        return item.float() if item.dtype in DTYPES else item
    return torch.float32 if isinstance(item, torch.dtype) and item in DTYPES else item


class InFloat32(_torch.DispatchMode):
    """Widens every operator's 16-bit operands. A weight is widened for each use, so no copy is kept."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not getattr(func, "is_view", True):
            args, kwargs = _torch.tree_map(widened, (args, kwargs))
        return func(*args, **(kwargs or {}))


class Float32Sums(_torch.DispatchMode):
    """Computes matrix products and the cross-entropy's mean in float32 and rounds them, as the workers do.

    PyTorch's 16-bit kernels are slow for the first and sum the second in 16 bits. They do that for some
    weight gradients too, also on the workers; ``gradients`` includes those, to measure their error.
    """

    def __init__(self, gradients: bool = False) -> None:
        super().__init__()
        self._names = _SUMS | _GRADIENT_SUMS if gradients else _SUMS

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, _torch.OPNAME, None) in self._names and not _torch.schema(func).is_mutable:
            dtypes = {arg.dtype for arg in args if isinstance(arg, Tensor) and arg.is_floating_point()}
            if len(dtypes) == 1 and (dtype := coarsest(dtypes)):
                results = func(*map(widened, args), **(kwargs or {}))
                return _torch.tree_map_only(Tensor, lambda result: result.to(dtype), results)
        return func(*args, **(kwargs or {}))


def with_float32_means(nodes: Sequence[Node]) -> list[Node]:
    """Computes means over the batch in float32, because their sums and counts do not fit 16 bits."""
    result: list[Node] = []

    def cast(node: Node, source: Value, target: Value) -> None:
        op = aten._to_copy.default
        result.append(
            replace(node, op=op, args=bind(op, [source], {"dtype": target.dtype}), outputs=[target])
        )

    for node in nodes:
        if not (node.results[0].dtype in DTYPES and _is_mean_over_batch(node)):
            result.append(node)
            continue
        narrow = [value for value in dict.fromkeys(node.inputs) if value.dtype in DTYPES]
        wide = {value: Value(widened(value.dtype), value.shape) for value in (*narrow, *node.results)}
        for value in narrow:
            cast(node, value, wide[value])
        args = map_leaves(node.arguments(wide), widened)
        result.append(replace(node, args=args, outputs=[each and wide[each] for each in node.outputs]))
        for value in node.results:
            cast(node, wide[value], value)
    return result


def _is_mean_over_batch(node: Node) -> bool:
    """Returns whether it averages over the samples, or over selected ones, whose number is another symbol."""
    varies = any(sizes.symbols(size) for value in node.inputs for size in value.shape)
    if not varies or sizes.has_batch(node.results[0].shape):
        return False
    return node.name == "mean" or node.named.get("reduction") == _MEAN


def float32_manifest(manifest: Manifest) -> Manifest:
    """Returns graphs that compute as under ``InFloat32``. Constants keep their dtype; widen other tensors."""

    def widen(entry: dict[str, object]) -> dict[str, object]:
        is_narrow = entry.get("dtype") in _NAMES and entry.get("kind") != "constant"
        return entry | {"dtype": "float32"} if is_narrow else entry

    result: Manifest = json.loads(json.dumps(manifest), object_hook=widen)
    constants = [f"tensor.{entry['name']}" for entry in result["tensors"] if entry["dtype"] in _NAMES]
    for graphs in [[result["statistics"]], *map(graphs_of, result["layers"])]:
        _widen_uses(graphs, constants)
    return result


def _widen_uses(graphs: Sequence[GraphEntry], constants: Collection[str]) -> None:
    """Casts the constants, and views of them, before each other operator. The graphs share their names."""
    narrow, numbers, nodes = set(constants), itertools.count(), list[NodeEntry]()

    def cast(name: str) -> str:
        args = bind(aten._to_copy.default, [{"value": name}], {"dtype": {"dtype": "float32"}})
        nodes.append({"op": "aten::_to_copy", "args": args, "outputs": [wide := f"wide{next(numbers)}"]})
        return wide

    def widen(leaf: JsonArgument) -> JsonArgument:
        return {"value": cast(value_name(leaf))} if value_name(leaf) in narrow else leaf

    for graph in graphs:
        for node in graph["nodes"]:
            if not narrow.isdisjoint(map(value_name, node["args"][:1])) and _is_view(node["op"]):
                narrow.update(filter(None, node["outputs"]))
            else:
                node["args"] = map_leaves(node["args"], widen)
            nodes.append(node)
        graph["outputs"] = [cast(name) if name in narrow else name for name in graph["outputs"]]
        graph["nodes"], nodes = nodes, []


def _is_view(op: str) -> bool:
    name, _, overload = op.removeprefix("aten::").partition(".")
    return op.startswith("aten::") and getattr(getattr(aten, name), overload or "default").is_view
