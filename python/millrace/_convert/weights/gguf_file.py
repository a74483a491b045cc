"""Reads GGUF files, and undoes what llama.cpp's converter does to a Transformers model's tensors."""

import math
import re
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ... import _native
from ..._errors import Error
from ..._quantized import packing
from ..._tensors import mapped
from .converters import Joined
from .stored import Codes, PrivateMapping, QuantizedInFile, StoredTensor, reader_package

_FLOATS = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
_QUANTIZED = ("Q8_0", "Q5_0", "Q5_1", "Q4_K", "Q5_K", "Q6_K")
_PART = re.compile(r"(.*)-\d{5}-of-(\d{5})\.gguf")  # as llama-gguf-split names its files
_LAYER = re.compile(r"blk\.(\d+)\.")

EMBEDDING, HEAD, ROPE_FACTORS = "token_embd.weight", "output.weight", "rope_freqs.weight"


class Architecture(NamedTuple):
    model_type: str  # Transformers' name
    permutes_heads: bool = False  # the two halves of each query and key head are interleaved
    shifts_norms: bool = False  # a norm's weight is stored plus 1


# By their names in GGUF, where "llama" includes Mistral and Mixtral.
ARCHITECTURES = {
    "llama": Architecture("llama", permutes_heads=True),
    "qwen2": Architecture("qwen2"),
    "qwen3": Architecture("qwen3"),
    "qwen3moe": Architecture("qwen3_moe"),
    "gemma2": Architecture("gemma2", shifts_norms=True),
    "gemma3": Architecture("gemma3_text", shifts_norms=True),
}


def parts_of(name: str) -> list[str]:
    """Returns the names of all files of a split model, or else this one."""
    if (found := _PART.fullmatch(name)) is None or not int(found[2]):
        return [name]
    return [f"{found[1]}-{index + 1:05}-of-{found[2]}.gguf" for index in range(int(found[2]))]


class _Entry(NamedTuple):
    """A tensor as it is stored. ``data`` is read-only, and has one row of bytes for each of its rows."""

    name: str
    type: str
    shape: torch.Size
    data: Tensor
    mapping: PrivateMapping
    offset: int


class _Floats(StoredTensor):
    def __init__(self, entry: _Entry, order: Tensor | None = None, is_shifted: bool = False) -> None:
        super().__init__(entry.mapping.file, [entry.name], entry.shape, _FLOATS[entry.type])
        self._entry, self._order, self._is_shifted = entry, order, is_shifted
        self._is_as_stored = order is None and not is_shifted

    def copy_to(self, destination: Tensor) -> None:
        values = self._entry.data.view(self.dtype)
        if self._is_shifted:
            values = mapped.read(values, torch.float32) - 1
        if self._order is not None:
            values = mapped.read(values, values.dtype)[self._order]
        _native.copy_initial(destination, values)

    def as_weight(self, dtype: torch.dtype) -> Tensor | None:
        if dtype != self.dtype or not self._is_as_stored:
            return None
        return self._entry.mapping.tensor(self._entry.offset, self.shape, dtype)


class _Blocks(QuantizedInFile):
    def __init__(self, entry: _Entry, order: Tensor | None) -> None:
        super().__init__(entry.mapping.file, [entry.name], entry.shape, torch.float32)
        self._format, self._data, self._order = entry.type.lower(), entry.data, order

    def codes(self) -> Codes:
        matrices = self._data.view(-1, *self._data.shape[-2:])
        chunks = [packing.stored_chunks(each, self.shape[-1], self._order) for each in matrices]
        return Codes(self._format, torch.float32, chunks, self._data if self._order is None else None)


class GgufFiles:
    """The files of one model. ``settings`` has their metadata, apart from arrays."""

    def __init__(self, paths: Sequence[str]) -> None:
        self.path = paths[0]
        headers = [_read_header(path) for path in paths]
        self.settings = headers[0][0]
        self._entries = {each.name: each for _, entries in headers for each in entries}
        self.shapes = {name: each.shape for name, each in self._entries.items()}
        self.architecture_name = str(self.settings.get("general.architecture"))
        if self.architecture_name not in ARCHITECTURES:
            raise Error(
                f"Millrace cannot read the GGUF architecture '{self.architecture_name}', only "
                f"{', '.join(ARCHITECTURES)}; use the model's safetensors files",
                code="unsupported",
                file=self.path,
            )
        self.architecture = ARCHITECTURES[self.architecture_name]

    def size(self, key: str, default: int | None = None) -> int:
        """Returns a positive integer among the architecture's settings."""
        name = f"{self.architecture_name}.{key}"
        value = self.settings.get(name, default)
        if not isinstance(value, int) or value < 1:
            found = "none" if value is None else repr(value)
            raise Error(f"expected a positive '{name}', found {found}", code="bad-file", file=self.path)
        return value

    def tensor(self, name: str) -> StoredTensor:
        """Returns a tensor with the values and the layout that Transformers uses."""
        if name not in self._entries:
            raise self._mismatch(f"the model needs '{name}', which the file lacks")
        entry = self._entries[name]
        is_shifted = self.architecture.shifts_norms and name.endswith("norm.weight")
        if entry.type in _FLOATS:
            return _Floats(entry, self._row_order(entry), is_shifted)
        if len(entry.shape) < 2 or is_shifted:
            message = f"'{name}' is {entry.type}, which Millrace reads only for matrices"
            raise Error(message, code="unsupported", file=entry.mapping.file)
        return _Blocks(entry, self._row_order(entry))

    def tensors_for(self, model: Any) -> dict[str, StoredTensor]:
        """Returns the tensors under the model's keys. Raises unless only heads are missing or left over."""
        gguf, layers = reader_package("gguf", self.path), model.config.get_text_config().num_hidden_layers
        kind = next(each for each, name in gguf.MODEL_ARCH_NAMES.items() if name == self.architecture_name)
        names, stored = gguf.get_tensor_name_map(kind, layers), {}

        def name_of(key: str) -> str:
            full = f"model.{key}" if model.base_model is model else key
            if name := names.get_name(full):  # stacked experts, whose key has no suffix
                return f"{name}.weight"
            return str(names.get_name(full, try_suffixes=(".weight", ".bias")) or key)

        for key in model.state_dict():
            name = name_of(key)
            is_head = model.base_model is not model and not key.startswith(f"{model.base_model_prefix}.")
            if key.endswith(".gate_up_proj") and name not in self._entries:
                halves = [name_of(key.replace("gate_up", half)) for half in ("gate", "up")]
                stored[key] = self._side_by_side(*map(self.tensor, halves))
            elif (
                name in self._entries
                or not is_head
                or (name == HEAD and not model.config.tie_word_embeddings)
            ):
                stored[key] = self.tensor(name)
        used = {key for each in stored.values() for key in each.keys}
        for name in sorted(self._entries.keys() - used - {ROPE_FACTORS}):
            layer = _LAYER.match(name)
            if name != HEAD and not (layer and int(layer[1]) >= layers):
                raise self._mismatch(f"{type(model).__name__} has no place for '{name}'")
            stored[name] = self.tensor(name)  # for Transformers' report
        return stored

    def _mismatch(self, what: str) -> Error:
        return Error(f"{what}; check the file and the model's configuration", code="bad-file", file=self.path)

    def _side_by_side(self, gate: StoredTensor, up: StoredTensor) -> StoredTensor:
        if gate.shape != up.shape or len(gate.shape) != 3:
            shapes = f"{gate.label} has the shape {list(gate.shape)}, and {up.label} has {list(up.shape)}"
            raise self._mismatch(shapes)
        return Joined([gate, up], 1, torch.cat([gate.placeholder(), up.placeholder()], 1))

    def _row_order(self, entry: _Entry) -> Tensor | None:
        """Returns the stored index of each row, if the rows are permuted."""
        if not (self.architecture.permutes_heads and re.search(r"\.attn_[qk]\.", entry.name)):
            return None
        heads = self.size("attention.head_count")
        heads = self.size("attention.head_count_kv", heads) if ".attn_k." in entry.name else heads
        if entry.shape[0] % (2 * heads) or len(entry.shape) > 2:
            raise self._mismatch(f"'{entry.name}' of the shape {list(entry.shape)} has no {heads} heads")
        return torch.arange(entry.shape[0], device="cpu").view(heads, -1, 2).transpose(1, 2).flatten()


def _read_header(path: str) -> tuple[dict[str, Any], list[_Entry]]:
    gguf = reader_package("gguf", path)
    try:
        reader = _reader_class(gguf, path)(path)
        settings = {name: each.contents() for name, each in reader.fields.items() if each.data}
    except Error:
        raise
    except Exception as error:
        message = f"cannot read the header ({error}); the file is damaged or is not a GGUF file"
        raise Error(message, code="bad-file", file=path) from error
    file, mapping, entries = _native.MappedFile(path), PrivateMapping(path), []
    for each in reader.tensors:
        shape = torch.Size(reversed(each.shape.tolist()))  # GGUF lists the innermost dimension first
        data = file.bytes(each.data_offset, [*shape[:-1], each.n_bytes // shape[:-1].numel()])
        entries.append(_Entry(each.name, each.tensor_type.name, shape, data, mapping, each.data_offset))
    return settings, entries


def _reader_class(gguf: Any, path: str) -> Any:
    """Returns the package's reader, changed so that it skips arrays and its errors name the tensor."""

    class Reader(gguf.GGUFReader):  # type: ignore[misc]
        def _get_field_parts(self, offset: int, kind: int) -> Any:
            """The package makes NumPy arrays for each token, which takes seconds and hundreds of MB."""
            if self.byte_order != "I":
                raise Error("Millrace cannot read big-endian GGUF files", code="unsupported", file=path)
            if kind != gguf.GGUFValueType.ARRAY:
                return super()._get_field_parts(offset, kind)
            element, count = struct.unpack_from("<IQ", self.data, offset)
            end = offset + struct.calcsize("<IQ")
            if element == gguf.GGUFValueType.STRING:
                for _ in range(count):
                    end += struct.calcsize("<Q") + struct.unpack_from("<Q", self.data, end)[0]
            else:
                end += count * self.gguf_scalar_to_np[element]().itemsize
            return end - offset, [], [], [gguf.GGUFValueType.ARRAY]

        def _build_tensors(self, start: int, fields: Sequence[Any]) -> None:
            for field in fields:
                *_, sizes, number, offset = (each.tolist() for each in field.parts)
                _check_tensor(gguf, path, field.name, sizes, number[0], int(start) + offset[0])
            super()._build_tensors(start, fields)

    return Reader


def _check_tensor(gguf: Any, path: str, name: str, sizes: list[int], type_number: int, offset: int) -> None:
    kind = next((each for each in gguf.GGMLQuantizationType if each == type_number), None)
    if kind is None or kind.name not in (*_QUANTIZED, *_FLOATS):
        raise Error(
            f"'{name}' has the GGUF type {type_number if kind is None else kind.name}, which Millrace cannot "
            f"read; it reads {', '.join((*_QUANTIZED, *_FLOATS))}, as in files named Q4_K_M, Q5_K_M, "
            "Q6_K or Q8_0",
            code="unsupported",
            file=path,
        )
    (elements, block_bytes), available = gguf.GGML_QUANT_SIZES[kind], Path(path).stat().st_size
    if not sizes or 0 in sizes or sizes[0] % elements:
        message = f"'{name}' of the type {kind.name} cannot have the shape {sizes[::-1]}; the file is damaged"
        raise Error(message, code="bad-file", file=path)
    if (end := offset + math.prod(sizes) // elements * block_bytes) > available:
        message = f"'{name}' ends at byte {end:,}, but the file has {available:,}; download it again"
        raise Error(message, code="bad-file", file=path)
