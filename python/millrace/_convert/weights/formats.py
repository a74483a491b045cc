"""Finds weight files, and chooses their reader by their format.

A reader gets the paths of a model's files, and returns a ``StoredTensor`` for each weight, under the key
that an unquantized file would have.
"""

import importlib
import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from ..._errors import Error
from .stored import StoredTensor, open_pickle, open_safetensors

Reader = Callable[[Sequence[str]], dict[str, StoredTensor]]

ADAPTER_FILE = "adapter_model.safetensors"  # peft's name
GGUF = {"quant_method": "GGUF"}

_HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?(?<!\.json)(?<!\.safetensors)(?<!\.gguf)")
_HUB_FILES = ["model*.safetensors", "model.safetensors.index.json", "config.json", "generation_config.json"]


def reader_for(quantization: Mapping[str, Any] | None, path: str) -> Reader:
    """Returns the reader for files with this ``quantization_config``. Raises if there is none."""
    if not quantization:
        return _read_unquantized
    raise Error(
        f"the weights are quantized as {_format_name(quantization)}, which Millrace cannot read; "
        "use the model's unquantized files",
        code="unsupported",
        file=path,
    )


def _format_name(quantization: Mapping[str, Any]) -> str:
    if quantization.get("load_in_4bit"):
        return f"bitsandbytes {str(quantization.get('bnb_4bit_quant_type', 'fp4')).upper()}"
    if quantization.get("load_in_8bit"):
        return "bitsandbytes int8"
    method = str(quantization.get("quant_method", "an unknown format"))
    return "block-scaled FP8" if method == "fp8" and quantization.get("weight_block_size") else method


def _read_unquantized(paths: Sequence[str]) -> dict[str, StoredTensor]:
    stored: dict[str, StoredTensor] = {}
    for path in paths:
        stored.update(open_pickle(path) if path.endswith(".bin") else open_safetensors(path))
    return stored


def open_files(path: str, with_adapters: bool = False) -> dict[str, StoredTensor]:
    """Opens a file, an index of shards or a folder, in the format that a config.json beside them states."""
    config = read_beside(path, "config.json") or {}
    quantization = config.get("quantization_config") or (GGUF if is_gguf(path) else None)
    adapters = Path(path, ADAPTER_FILE)
    paths = [path, str(adapters)] if with_adapters and adapters.exists() else [path]
    return reader_for(quantization, path)(paths)


def is_gguf(path: str) -> bool:
    """Whether it names a GGUF file, or a folder whose only weights are such files."""
    suffixes = {each.suffix for each in Path(path).glob("*")}
    return path.endswith(".gguf") or suffixes & {".gguf", ".safetensors", ".bin"} == {".gguf"}


def read_beside(path: str, name: str) -> dict[str, Any] | None:
    """Returns the contents of a JSON file in the folder of these weights, or None if there is none."""
    file = (Path(path) if Path(path).is_dir() else Path(path).parent) / name
    try:
        contents = json.loads(file.read_bytes())
    except (OSError, ValueError):  # it may belong to another program
        return None
    return contents if isinstance(contents, dict) else None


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
