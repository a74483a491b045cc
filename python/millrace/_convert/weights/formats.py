"""Finds weight files, and chooses their reader by their format.

A reader gets the paths of a model's files, and returns a ``StoredTensor`` for each weight, under the key
that an unquantized file would have. A GGUF file holds a configuration too, and ``gguf_file`` reads it.
"""

import importlib
import json
import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from ..._errors import Error
from . import scaled
from .stored import RawTensor, StoredTensor, open_pickle, open_safetensors

Reader = Callable[[Sequence[str]], dict[str, StoredTensor]]

ADAPTER_FILE = "adapter_model.safetensors"  # peft's name
DEFAULT_ADAPTER = "default"  # peft saves any other in a subfolder of its name

_NF4, _FP8 = "bitsandbytes NF4", "block-scaled FP8"
_HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?(?<!\.json)(?<!\.safetensors)(?<!\.gguf)")
_HUB_FILES = ["model*.safetensors", "model.safetensors.index.json", "config.json", "generation_config.json"]


def reader_for(quantization: Mapping[str, Any] | None, path: str) -> Reader:
    """Returns the reader for files with this ``quantization_config``. Raises if there is none."""
    if not quantization:
        return lambda paths: dict(open_raw(paths))
    name = _format_name(quantization)
    if name == _NF4:
        return lambda paths: scaled.nf4_weights(open_raw(paths))
    if name == _FP8:
        tile = quantization["weight_block_size"]
        if not (isinstance(tile, list | tuple) and [type(size) for size in tile] == [int, int]):
            message = f"expected two integers as weight_block_size in config.json, found {tile!r}"
            raise Error(message, code="bad-file", file=path)
        return lambda paths: scaled.fp8_weights(open_raw(paths, with_fp8=True), tile)
    raise Error(
        f"the weights are quantized as {name}, which Millrace cannot read; use the model's unquantized "
        f"files, or those in {_NF4}, {_FP8} or GGUF",
        code="unsupported",
        file=path,
    )


def _format_name(quantization: Mapping[str, Any]) -> str:
    if quantization.get("load_in_4bit"):
        return f"bitsandbytes {str(quantization.get('bnb_4bit_quant_type', 'fp4')).upper()}"
    if quantization.get("load_in_8bit"):
        return "bitsandbytes int8"
    method = quantization.get("quant_method", "an unknown format")
    if method == "fp8":
        return _FP8 if quantization.get("weight_block_size") else "FP8 without blocks"
    return str(getattr(method, "value", method))  # Transformers' own objects have an enumeration


def open_raw(paths: Sequence[str], with_fp8: bool = False) -> dict[str, RawTensor]:
    """Returns each key of the files as it is stored."""
    stored: dict[str, RawTensor] = {}
    for path in paths:
        stored.update(open_pickle(path) if path.endswith(".bin") else open_safetensors(path, with_fp8))
    return stored


def adapter_files(folder: str | Path, adapters: Collection[str]) -> dict[str, Path]:
    """Returns the files that a folder has for these adapters, by subfolder: "" or "name/"."""
    subfolders = ["", *(f"{name}/" for name in sorted(adapters) if name != DEFAULT_ADAPTER)]
    return {each: file for each in subfolders if (file := Path(folder, each, ADAPTER_FILE)).exists()}


def open_files(path: str, adapters: Collection[str] = ()) -> dict[str, StoredTensor]:
    """Opens a file, an index of shards or a folder. Raises if it is GGUF, or its config.json quantizes it.

    The keys of an adapter's file start with its subfolder, because peft gives all adapters the same keys.
    """
    quantization = (read_beside(path, "config.json") or {}).get("quantization_config")
    if is_gguf(path):
        raise needs_loader("GGUF", path)
    read = reader_for(quantization, path)
    if quantization:
        raise needs_loader(_format_name(quantization), path)
    files = adapter_files(path, adapters) if adapters else {}
    has_base = not files or any(each.name != ADAPTER_FILE for each in Path(path).glob("*.safetensors*"))
    stored = read([path]) if has_base else {}
    for subfolder, file in files.items():
        for key, each in read([str(file)]).items():
            each.keys = (subfolder + key,)
            stored[subfolder + key] = each
    return stored


def needs_loader(format: str, path: str) -> Error:
    """Returns the error that gives the line which loads these quantized weights."""
    place = Path(path)
    if format == "GGUF":
        file = min(place.glob("*.gguf"), default=place)
        folder, option = file.parent, f", gguf_file={file.name!r}"
    else:
        folder, option = place if place.is_dir() else place.parent, ""
    line = f"millrace.load_pretrained({str(folder)!r}, transformers.AutoModelForCausalLM{option})"
    message = f"the weights are quantized as {format}; load them with a line such as: model = {line}"
    return Error(message, code="unsupported", file=path)


def is_gguf(path: str) -> bool:
    """Whether it names a GGUF file, or a folder whose only weights are such files."""
    suffixes = {each.suffix for each in Path(path).glob("*")}
    return path.endswith(".gguf") or suffixes & {".gguf", ".safetensors", ".bin"} == {".gguf"}


def folder_of(path: str) -> Path:
    return Path(path) if Path(path).is_dir() else Path(path).parent


def read_beside(path: str, name: str) -> dict[str, Any] | None:
    """Returns the contents of a JSON file in the folder of these weights, or None if there is none."""
    file = folder_of(path) / name
    try:
        contents = json.loads(file.read_bytes())
    except (OSError, ValueError):  # it may belong to another program
        return None
    return contents if isinstance(contents, dict) else None


def on_disk(name: str) -> str | None:
    """Returns the path for a model's ``name_or_path``, perhaps in the Hub's cache. It downloads nothing."""
    if name and Path(name).exists():
        return name
    try:
        file = importlib.import_module("huggingface_hub").try_to_load_from_cache(name, "config.json")
    except (OSError, ValueError):  # it is no name of a Hub model
        return None
    return str(Path(file).parent) if isinstance(file, str) else None


def local_path(path: str | os.PathLike[str], may_download: bool) -> str:
    """Returns an absolute path. With ``may_download``, text that names nothing here is a Hub model's name."""
    if not (may_download and isinstance(path, str) and _HUB_NAME.fullmatch(path)) or Path(path).exists():
        return str(Path(path).absolute())
    try:
        return str(
            importlib.import_module("huggingface_hub").snapshot_download(path, allow_patterns=_HUB_FILES)
        )
    except Exception as error:
        reason = str(error).strip().partition("\n")[0]
        message = f"there is no such file or folder, and the Hugging Face Hub did not supply it ({reason})"
        raise Error(message, code="bad-file", file=path) from error
