"""Writes model folders."""

import json
import math
import os
import tempfile
import warnings
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import torch

from .._errors import Error, invalid
from .capture import extensions
from .ir import half
from .ir.model_format import TensorEntry
from .module.batch import Loss, without_targets
from .steps.conversion import Conversion, convert_evaluation, convert_prediction, convert_training
from .weights import weight_file, weight_names
from .weights.stored import InSafetensors, open_safetensors
from .weights.weights import open_weights

_MANIFESTS = ("model.json", "evaluate.json", "predict.json")
_WEIGHTS, _PUBLISHED = "weights.safetensors", "published.json"


def convert(
    model: torch.nn.Module,
    example_batch: object,
    path: str | os.PathLike[str],
    loss: Loss | None = None,
    *,
    weights: str | os.PathLike[str] | None = None,
    quantize: str | None = None,
    split_sequence: bool = False,
) -> None:
    """Converts a PyTorch model into a folder that ``[model] path`` trains without Python.

    The conversion is compared with the module before it is written, and leaves the module unchanged.
    If only evaluation or prediction cannot be converted, the folder lacks it and a warning says why.

    Args:
        model: The module. Its parameters and buffers become the initial state.
        example_batch: ``(inputs, target)``, or the model's keyword arguments if ``loss`` is ``None``.
            Later batches may have other sizes and sequence lengths.
        path: The folder to write. An earlier model folder there is replaced.
        loss: ``loss(output, target)``. With ``None``, the model returns its loss.
        weights: For a model on the meta device: a safetensors file, an index of shards, a folder with
            either, or a Transformers model's name on the Hugging Face Hub. They are copied into the model
            folder in chunks.
        quantize: ``"int8"`` or ``"nf4"``: runs keep the frozen matrices from ``weights`` in 8 or 4 bits.
            The folder holds the original values.
        split_sequence: Whether to add the graphs with which workers divide each sequence.

    Raises:
        millrace.Error: The model cannot be converted, or ``path`` holds something else.
    """
    _reject_occupied(Path(path))
    if quantize is not None and weights is None:
        raise invalid("build the model on the meta device, and pass its files as weights=", "quantize")
    stored, split_from = open_weights(model, weights, quantize), 0 if split_sequence else math.inf
    training = convert_training(model, example_batch, loss, weights=stored, split_from=split_from)
    inputs = without_targets(example_batch, loss)
    evaluation = _optional("evaluation", lambda: convert_evaluation(model, example_batch, loss, training))
    prediction = _optional("prediction", lambda: convert_prediction(model, inputs, training))
    write_folder(path, training, evaluation, prediction, model)


def _optional(purpose: str, make: Callable[[], Conversion]) -> Conversion | None:
    try:
        return make()
    except Error as error:
        warnings.warn(f"the model folder will not support {purpose}: {error}", stacklevel=3)
        return None


def _reject_occupied(folder: Path) -> None:
    if not folder.exists():
        return
    if folder.is_dir():
        names = {file.name for file in folder.iterdir()}
        if not names or (
            names <= {*_MANIFESTS, _WEIGHTS, _PUBLISHED} and _is_manifest(folder / _MANIFESTS[0])
        ):
            return
    raise invalid(f"{folder} exists and is not a model folder; choose another path")


def _is_manifest(file: Path) -> bool:
    try:
        return bool(json.loads(file.read_text())["artifact"] == "model")
    except (OSError, ValueError, LookupError, TypeError):
        return False


def _with_file_dtype(conversion: Conversion, entry: TensorEntry) -> tuple[torch.Tensor, torch.dtype]:
    """Pairs a tensor with the dtype to store. A constant that workers read as it is keeps its own."""
    tensor, dtype = conversion.tensors[entry["name"]], getattr(torch, entry["dtype"])
    is_compact = entry["kind"] == "constant" and dtype == torch.float32 and tensor.dtype in half.DTYPES
    is_quantized = any(entry["name"] in names for names in conversion.manifest.get("quantized", {}).values())
    return tensor, tensor.dtype if is_compact or is_quantized else dtype


def _published_parts(model: torch.nn.Module, training: Conversion, file: Path) -> list[dict[str, object]]:
    """Lists the tensors that ``save_pretrained`` renames or splits, with the view that each key gets."""
    if weight_names.published_base(model) is None:
        return []
    stored, parts = open_safetensors(str(file)), defaultdict(list)
    state = {
        key: stored[each["name"]] for each in training.manifest["tensors"] for key in each["state_names"]
    }
    for key, each in weight_names.publish(model, state, training.weights.rules).items():
        if isinstance(each, InSafetensors) and each is not state.get(key):
            parts[each.keys[0]].append((key, each.values))
    return [
        {
            "name": name,
            "parts": [
                {"key": key, "shape": view.shape, "strides": view.stride(), "offset": view.storage_offset()}
                for key, view in views
            ],
        }
        for name, views in parts.items()
        if sum(view.numel() for _, view in views) >= stored[name].shape.numel()
    ]


def write_folder(
    path: str | os.PathLike[str],
    training: Conversion,
    evaluation: Conversion | None = None,
    prediction: Conversion | None = None,
    model: torch.nn.Module | None = None,
) -> None:
    """Writes beside ``path`` and renames, so that a failure leaves no partial folder.

    With a ``model`` from Transformers, the folder also lists the keys under which that library stores it.
    """
    folder = Path(path).resolve()
    _reject_occupied(folder)
    conversions = {
        name: c for name, c in zip(_MANIFESTS, (training, evaluation, prediction), strict=True) if c
    }
    for conversion in conversions.values():
        extensions.reject_in_folder(conversion.manifest)
    tensors = {
        entry["name"]: _with_file_dtype(conversion, entry)
        for conversion in reversed(conversions.values())
        for entry in conversion.manifest["tensors"]
    }
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=f".{folder.name}.", dir=folder.parent) as aside:
            draft = Path(aside) / "new"
            draft.mkdir()
            for name, conversion in conversions.items():
                (draft / name).write_text(json.dumps(conversion.manifest) + "\n")
            weight_file.write(draft / _WEIGHTS, tensors)
            if model is not None and (entries := _published_parts(model, training, draft / _WEIGHTS)):
                (draft / _PUBLISHED).write_text(json.dumps({"tensors": entries}) + "\n")
            if folder.exists():
                folder.rename(Path(aside) / "old")
            draft.rename(folder)
    except OSError as error:
        raise Error(f"cannot write {folder}: {error.strerror}", code="bad-file") from error
