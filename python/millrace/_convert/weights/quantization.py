"""The argument ``quantize``: chooses the frozen matrices to keep in 8 or 4 bits, and their formats.

A model that holds its weights has them replaced at once. With ``weights=`` the model has none, so the choice
follows the converted graphs, and each worker quantizes the mapped matrices that it reads.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from ... import _native, _torch
from ..._errors import invalid, warn
from ..._quantized import Encoding, QuantizedTensor, packing, quantized_weight
from ..._quantized.matrix import DTYPES, Matrix
from ..._quantized.tensor import replace_in_place
from ..ir import sizes
from ..ir.model_format import GraphEntry, Manifest, value_name
from ..module.state import check_module
from . import unread, weight_names

FORMATS = ("int8", "nf4")

_BLOCK = 32
_VIEWS = {"aten::t", "aten::permute", "aten::alias", "aten::detach", "aten::_to_copy"}
_WEIGHT_ARGUMENTS = {"aten::mm": 1, "aten::addmm": 2, "aten::embedding": 0}


def check_format(wanted: object) -> None:
    if wanted is not None and wanted not in FORMATS:
        raise invalid(f'expected "int8", "nf4" or None, found {wanted!r}', "quantize")


def _formats_for(
    frozen: Mapping[str, Sequence[int]],
    factors: Collection[str],
    tables: Collection[str],
    wanted: str,
    scope: str,
) -> dict[str, str]:
    """Chooses among the ``frozen`` weights, which are given by their shapes. ``scope`` is for messages.

    The tables of embeddings get 8 bits, because a tied output layer suffers in 4.
    """
    formats = {
        name: "int8" if name in tables else wanted
        for name, shape in frozen.items()
        if (name in factors or name in tables) and min(shape[-2:]) >= _BLOCK
    }
    if not formats:
        raise invalid(f"this applies to {scope}, and the model has none", "quantize")
    elements = {name: torch.Size(shape).numel() for name, shape in frozen.items()}
    rest = {name: count for name, count in elements.items() if name not in formats}
    if (share := sum(rest.values()) / sum(elements.values())) > 0.1:
        largest = max(rest, key=rest.__getitem__)
        warn(
            f"quantize leaves out {share:.0%} of the frozen weights, such as {largest}; it applies to {scope}"
        )
    return formats


def quantize_in_place(model: torch.nn.Module, wanted: str) -> None:
    """Quantizes the model's frozen matrices, one at a time. Each stays the same Python object."""
    adapters, names = weight_names.adapter_names(model), {id(p): n for n, p in model.named_parameters()}
    frozen = {
        name: each
        for name, each in model.named_parameters()
        if not each.requires_grad and each.dtype in DTYPES and not weight_names.is_adapter_key(name, adapters)
    }
    factors, tables = set[str](), set[str]()
    for path, module in model.named_modules():
        for name, each in module.named_parameters(recurse=False):
            if isinstance(module, torch.nn.Embedding) and name == "weight" and module.max_norm is None:
                tables.add(names[id(each)])
            elif _is_factor(path, module, name, each):
                factors.add(names[id(each)])
    scope = (
        f"linear layers, embeddings and stacked experts of at least {_BLOCK} x {_BLOCK} that are frozen, as "
        "after get_peft_model or requires_grad_(False)"
    )
    shapes = {name: each.shape for name, each in frozen.items()}
    for name, format in _formats_for(shapes, factors, tables, wanted, scope).items():
        if not isinstance(weight := frozen[name], QuantizedTensor):
            with torch.inference_mode(False):
                replace_in_place(weight, _quantized(weight, format))


def _is_factor(path: str, module: torch.nn.Module, name: str, weight: Tensor) -> bool:
    """Whether the module multiplies by this weight. Transformers calls GPT-2's linear layers ``Conv1D``."""
    if torch.nn.parameter.is_lazy(weight):
        return False
    if isinstance(module, torch.nn.Linear) or type(module).__name__ == "Conv1D":
        return name == "weight" and weight.dim() == 2
    return weight.dim() == 3 and "expert" in (path.rpartition(".")[2] + type(module).__name__).lower()


def _quantized(weight: Tensor, format: str) -> Tensor:
    rows = packing.quantized_rows(unread.read_once(weight), format, weight.dtype)
    codes = packing.codes_in_file(rows, weight.shape)
    return quantized_weight(format, codes.to(weight.device), weight.shape, weight.dtype)


def dequantize(model: torch.nn.Module) -> None:
    """Replaces the module's quantized weights with ordinary ones of the same values, as merging needs.

    They are decoded one at a time. On the CPU, temporary files back their memory.
    """
    check_module(model)
    for each in model.parameters():
        if isinstance(each, QuantizedTensor):
            each.make_ordinary()


def choose_formats(training: Manifest, mapped: Collection[str], wanted: str) -> dict[str, str]:
    """Chooses the formats of a converted model's ``mapped`` matrices."""
    shapes = {
        entry["name"]: [sizes.evaluate(size, {}) for size in entry["shape"]]
        for entry in training["tensors"]
        if entry["kind"] == "constant" and entry["name"] in mapped and "float" in entry["dtype"]
    }
    uses = {use for layer in training["layers"] for use in _weight_uses(layer["forward"])}
    eligible = {value for value, _ in uses} - set(_torch.tree_leaves(training["statistics"]))
    factors = {name for name, shape in shapes.items() if f"tensor.{name}" in eligible and len(shape) == 2}
    tables = {name for name in factors if (f"tensor.{name}", "aten::embedding") in uses}
    scope = f"frozen linear layers and embeddings of at least {_BLOCK} x {_BLOCK} that come from weights="
    return _formats_for(shapes, factors, tables, wanted, scope)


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


def round_to_format(matrix: Tensor, format: str) -> Tensor:
    """Returns the float32 values that the matrix has in this format."""
    return Matrix(_native.quantize_matrix(matrix, format), Encoding(format, matrix.shape[1])).decode()


def dequantized(manifest: Manifest, tensors: Mapping[str, Tensor]) -> tuple[Manifest, dict[str, Tensor]]:
    """Returns a manifest without quantization, and the values with which it computes the same."""
    plain = manifest.copy()
    return plain, dict(tensors) | {
        name: round_to_format(tensors[name], each)
        for each, names in plain.pop("quantized", {}).items()
        for name in names
    }
