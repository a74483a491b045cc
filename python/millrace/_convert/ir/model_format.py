"""The types of a manifest, which docs/model-folder.md specifies, and queries on one."""

from collections.abc import Mapping, Sequence
from typing import Any

from typing_extensions import NotRequired, TypedDict

from .sizes import JsonExpr

JsonArgument = int | float | str | Sequence["JsonArgument"] | Mapping[str, "JsonArgument"] | None


class NodeEntry(TypedDict):
    op: str
    args: list[Any]  # each is the JsonArgument that the operator's schema asks for
    outputs: list[str | None]
    autocast: NotRequired[bool]


class GraphEntry(TypedDict):
    nodes: list[NodeEntry]
    outputs: list[str | None]


class TypeEntry(TypedDict):
    dtype: str
    shape: list[JsonExpr]


class InputEntry(TypeEntry):
    name: str


class OutputEntry(TypeEntry):
    gradient: bool


class EncodingEntry(TypedDict):
    format: str
    columns: int
    roundings: list[str]
    dtype: str


class TensorEntry(InputEntry):
    kind: str
    state_names: list[str]
    encoding: NotRequired[EncodingEntry]


class GuardEntry(TypedDict):
    holds: JsonExpr
    text: str


class LayerEntry(TypedDict):
    name: str
    parameters: list[str]
    buffers: list[str]
    mixes_samples: bool
    flops: JsonExpr
    outputs: list[OutputEntry]
    forward: GraphEntry
    input_gradient: NotRequired[GraphEntry]
    weight_gradient: NotRequired[GraphEntry]


class SequenceLayerEntry(TypedDict):
    token_dims: list[int]
    whole: NotRequired[str]  # why the layer needs all tokens; it then has none of the rest
    key_value_bytes: NotRequired[JsonExpr]
    forward: NotRequired[GraphEntry]
    input_gradient: NotRequired[GraphEntry]
    weight_gradient: NotRequired[GraphEntry]


class SequenceEntry(TypedDict):
    length: str
    layers: list[SequenceLayerEntry]


class Header(TypedDict):
    artifact: str
    version: int
    name: str
    dtype: str
    purpose: str
    inputs: list[InputEntry]
    example: dict[str, int]
    guards: list[GuardEntry]
    quantized: NotRequired[dict[str, list[str]]]
    sequence: NotRequired[SequenceEntry]


class Manifest(Header):
    tensors: list[TensorEntry]
    whole_batch: str  # why the batch cannot be divided; empty if it can
    statistics: GraphEntry
    layers: list[LayerEntry]


def can_divide(manifest: Manifest) -> bool:
    return not manifest["whole_batch"]


def whole_sequences(manifest: Manifest) -> dict[str, str]:
    """Returns the layers that cannot run on a part of each sequence, with the reasons."""
    if "sequence" not in manifest:
        return {layer["name"]: "its inputs have no length that may vary" for layer in manifest["layers"]}
    pairs = zip(manifest["layers"], manifest["sequence"]["layers"], strict=True)
    return {layer["name"]: entry["whole"] for layer, entry in pairs if "whole" in entry}


def has_batch_norm(manifest: Manifest) -> bool:
    return any(layer["mixes_samples"] for layer in manifest["layers"])


def parameter_layers(manifest: Manifest) -> dict[str, str]:
    """Maps each trained parameter to the name of the last layer that uses it."""
    return {name: layer["name"] for layer in manifest["layers"] for name in layer["parameters"]}


def changing_tensors(manifest: Manifest) -> list[str]:
    return [entry["name"] for entry in manifest["tensors"] if entry["kind"] != "constant"]


def encoded_tensors(manifest: Manifest) -> set[str]:
    """Returns the names of the tensors that are the codes of quantized weights."""
    return {entry["name"] for entry in manifest["tensors"] if "encoding" in entry}


def graphs_of(layer: LayerEntry) -> list[GraphEntry]:
    return list(filter(None, (layer["forward"], layer.get("input_gradient"), layer.get("weight_gradient"))))


def tensors_read(graph: GraphEntry) -> set[str]:
    """Returns the names of the model's tensors that a graph reads or returns."""
    return _values_read(graph, "tensor.")


def inputs_read(graph: GraphEntry) -> set[int]:
    """Returns the positions of the model's inputs that a graph reads or returns."""
    return set(map(int, _values_read(graph, "input.")))


def _values_read(graph: GraphEntry, prefix: str) -> set[str]:
    values = set(filter(None, graph["outputs"]))
    pending: list[JsonArgument] = [node["args"] for node in graph["nodes"]]
    while pending:
        if isinstance(argument := pending.pop(), list | tuple):
            pending += argument
        else:
            values.add(value_name(argument))
    return {name.removeprefix(prefix) for name in values if name.startswith(prefix)}


def value_name(argument: JsonArgument) -> str:
    """Returns the name of the value that an argument refers to, or "" for any other argument."""
    return str(argument.get("value", "")) if isinstance(argument, dict) else ""
