"""Reads the checkpoint to resume, without the workers, which cannot start before the first batch."""

import ctypes
import json
import math
import zlib
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from ... import _native
from ..._errors import Error, warn
from ..serialization import decode, unpack


class Progress(NamedTuple):
    step: int = 0
    epoch: int = 0
    step_in_epoch: int = 0


class _Stored(NamedTuple):
    shape: tuple[int, ...]
    slices: list[tuple[tuple[slice, ...], Tensor]]  # each with its index in the whole tensor

    def copy_to(self, target: Tensor) -> Tensor:
        for index, values in self.slices:
            target[index].copy_(values)
        return target

    def whole(self) -> Tensor:
        first = self.slices[0][1]
        return first if len(self.slices) == 1 else self.copy_to(first.new_empty(self.shape))


class Checkpoint:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        manifest = json.loads((folder / "manifest.json").read_text(encoding="utf-8"))
        self.progress = Progress(*(int(manifest[key]) for key in Progress._fields))
        self.seed = int(manifest["seed"])
        self.batch, self.optimizer = int(manifest["batch"]), str(manifest["optimizer"])
        self.stream_state = str(manifest.get("stream_state", ""))
        self._entries = {each["name"]: each for each in manifest["tensors"]}
        self._has_slice_tables = "parts" in manifest
        text = manifest.get("identity", {}).get("values", {}).get("run.user_text")
        self._state = dict(decode(text, "state of the optimizer")) if text else {}
        self.flags: dict[str, bool] = dict(self._state.get("flags", {}))  # see RunState.flags
        self.fallback = str(self._state.get("fallback", ""))  # why Python called the model

    def read(self, with_optimizer: bool) -> dict[str, Tensor]:
        """The weights, and perhaps the state of Millrace's optimizer. They may be read-only mappings."""
        return {name: stored.whole() for name, stored in self._map(with_optimizer).items()}

    def load_weights(self, model: torch.nn.Module) -> None:
        """Copies the weights into the model. If they are damaged or do not fit, it only warns."""
        own: dict[str, Any] = dict(model.named_parameters()) | dict(model.named_buffers())
        try:
            values = self._map(with_optimizer=False)
            fits = all(is_lazy(own[name]) or own[name].shape == value.shape for name, value in values.items())
        except (Error, LookupError, TypeError, ValueError):
            fits = False
        if not fits:
            warn(f"the model has not received the weights of {self._folder}, which are damaged or do not fit")
            return
        for name, value in values.items():
            if is_lazy(own[name]):
                own[name].materialize(value.shape)
            value.copy_to(own[name].detach())

    def _map(self, with_optimizer: bool) -> dict[str, _Stored]:
        files: dict[Path, dict[str, Tensor]] = {}
        file = self._folder / "slices.safetensors"
        tables = _native.map_weights(str(file)) if self._has_slice_tables else None
        stored = {
            name: self._map_entry(entry if tables is None else _with_slices(entry, tables, file), files)
            for name, entry in self._entries.items()
            if with_optimizer or name.rpartition("/")[0] not in self._entries
        }
        file = self._folder / "user.safetensors"
        tensors = _native.map_weights(str(file)) if file.exists() else {}
        frozen = dict(unpack(self._state.get("frozen", {}), None, tensors))
        return stored | {name: _Stored(tuple(each.shape), [((), each)]) for name, each in frozen.items()}

    def _map_entry(self, entry: dict[str, Any], files: dict[Path, dict[str, Tensor]]) -> _Stored:
        name, stored = entry["name"], _Stored(tuple(entry["shape"]), [])
        whole = entry | {"file": "tensors.safetensors", "key": name, "offsets": [0] * len(stored.shape)}
        for each in entry.get("slices") or [whole]:
            file = self._folder / Path(each["file"]).name
            if file not in files:
                files[file] = _native.map_weights(str(file))
            values = files[file].get(each["key"])
            index = tuple(
                slice(at, at + size) for at, size in zip(each["offsets"], each["shape"], strict=True)
            )
            shape = tuple(len(range(size)[part]) for size, part in zip(stored.shape, index, strict=True))
            if values is None or values.shape != shape or _crc32(values) != each["crc32"]:
                raise _damaged(name, file)
            stored.slices.append((index, values))
        if sum(values.numel() for _, values in stored.slices) != math.prod(stored.shape):
            raise _damaged(name, self._folder / "manifest.json")
        return stored


def find_checkpoint(run_dir: str, resume: str) -> Checkpoint | None:
    """Returns the checkpoint to resume; None if it is missing or damaged, which the workers report."""
    try:
        path = resume and _native.find_checkpoint(run_dir if resume == "auto" and run_dir else resume)
        return Checkpoint(Path(path)) if path else None
    except (Error, OSError, ValueError, LookupError, TypeError, AttributeError):
        return None


def _with_slices(entry: dict[str, Any], tables: dict[str, Tensor], file: Path) -> dict[str, Any]:
    """Adds the rows of the entry's slice table, in the manifest's form."""
    name, axes, slices = entry["name"], len(entry["shape"]), []
    if name not in tables or _crc32(tables[name]) != entry["crc32"]:
        raise _damaged(name, file)
    for process, crc32, *block in tables[name].tolist():
        offsets, shape = block[:axes], block[axes:]
        key = name if shape == entry["shape"] else f"{name}@{','.join(map(str, offsets))}"
        part = f"tensors-{process:05d}.safetensors"
        slices.append({"file": part, "key": key, "offsets": offsets, "shape": shape, "crc32": crc32})
    return entry | {"slices": slices}


def _damaged(name: str, file: Path) -> Error:
    return Error(f"the tensor {name} is damaged; use another checkpoint", code="bad-file", file=str(file))


def _crc32(tensor: Tensor) -> int:
    content: Any = (ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr())
    return zlib.crc32(content)
