"""Chooses the frozen matrices that the workers keep in 8 or 4 bits."""

from collections.abc import Collection, Iterator, Mapping
from math import prod

from torch import Tensor

from ... import _native, _torch
from ..._errors import invalid, warn
from ..ir import sizes
from ..ir.model_format import GraphEntry, Manifest, value_name

FORMATS = ("int8", "nf4")

_BLOCK = 32
_VIEWS = {"aten::t", "aten::permute", "aten::alias", "aten::detach", "aten::_to_copy"}
_WEIGHT_ARGUMENTS = {"aten::mm": 1, "aten::addmm": 2, "aten::embedding": 0}


def choose_formats(training: Manifest, mapped: Collection[str], wanted: str) -> dict[str, str]:
    """Chooses each matrix's format. Embeddings get 8 bits, as a tied output layer suffers in 4."""
    shapes = {
        entry["name"]: [sizes.evaluate(size, {}) for size in entry["shape"]]
        for entry in training["tensors"]
        if entry["kind"] == "constant" and entry["name"] in mapped and "float" in entry["dtype"]
    }
    uses = {use for layer in training["layers"] for use in _weight_uses(layer["forward"])}
    eligible = {value for value, _ in uses} - set(_torch.tree_leaves(training["statistics"]))
    formats = {
        name: "int8" if (f"tensor.{name}", "aten::embedding") in uses else wanted
        for name, shape in shapes.items()
        if f"tensor.{name}" in eligible and len(shape) == 2 and min(shape) >= _BLOCK
    }
    scope = f"frozen linear layers and embeddings of at least {_BLOCK} x {_BLOCK} that come from weights="
    if not formats:
        raise invalid(f"this applies to {scope}, and the model has none", "quantize")
    rest = {name: prod(shape) for name, shape in shapes.items() if name not in formats}
    if (share := sum(rest.values()) / sum(map(prod, shapes.values()))) > 0.1:
        largest = max(rest, key=rest.__getitem__)
        warn(
            f"quantize leaves out {share:.0%} of the frozen weights, such as {largest}; it applies to {scope}"
        )
    return formats


def _weight_uses(graph: GraphEntry) -> Iterator[tuple[str, str]]:
    """Yields the values that an operator reads as its weight, also through views, with that operator."""
    bases: dict[str | None, str] = {}
    for node in graph["nodes"]:
        op = node["op"].removesuffix(".default")
        if op in _VIEWS or op in _WEIGHT_ARGUMENTS:
            value = value_name(node["args"][_WEIGHT_ARGUMENTS.get(op, 0)])
            if op in _VIEWS:
                bases[node["outputs"][0]] = bases.get(value, value)
            else:
                yield bases.get(value, value), op


def with_formats(manifest: Manifest, formats: Mapping[str, str]) -> Manifest:
    constants = [entry["name"] for entry in manifest["tensors"] if entry["kind"] == "constant"]
    names = {each: [name for name in constants if formats.get(name) == each] for each in FORMATS}
    return {**manifest, "quantized": names}


def dequantized(manifest: Manifest, tensors: Mapping[str, Tensor]) -> tuple[Manifest, dict[str, Tensor]]:
    """Returns a manifest without quantization, and the values with which it computes the same."""
    plain = manifest.copy()
    return plain, dict(tensors) | {
        name: _native.round_to_format(tensors[name], each)
        for each, names in plain.pop("quantized", {}).items()
        for name in names
    }
