"""Reads the checkpoint to resume before the workers exist, which needs a batch."""

import ctypes
import json
import zlib
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from .. import _native
from .._errors import Error, warn
from .serialization import decode, unpack


class Progress(NamedTuple):
    step: int = 0
    epoch: int = 0
    step_in_epoch: int = 0


class Checkpoint:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        manifest = json.loads((folder / "manifest.json").read_text(encoding="utf-8"))
        self.progress = Progress(*(int(manifest[key]) for key in Progress._fields))
        self.seed = int(manifest["seed"])
        self.batch, self.optimizer = int(manifest["batch"]), str(manifest["optimizer"])
        self._sums = {each["name"]: each.get("crc32") for each in manifest["tensors"]}
        text = manifest.get("identity", {}).get("values", {}).get("run.user_text")
        self._state = dict(decode(text, "state of the optimizer")) if text else {}
        self.flags: dict[str, bool] = dict(self._state.get("flags", {}))  # that changed during the run
        self.fallback = str(self._state.get("fallback", ""))  # why Python called the model

    def read(self, with_optimizer: bool) -> dict[str, Tensor]:
        """The weights, and perhaps the state of Millrace's optimizer, as read-only mappings."""
        file = self._folder / "tensors.safetensors"
        stored = _native.map_weights(str(file))
        names = [name for name in self._sums if with_optimizer or name.rpartition("/")[0] not in self._sums]
        for name in names:
            if name not in stored or self._sums[name] not in (None, _crc32(stored[name])):
                raise Error(
                    f"the tensor {name} is damaged; use another checkpoint", code="bad-file", file=str(file)
                )
        file = self._folder / "user.safetensors"
        tensors = _native.map_weights(str(file)) if file.exists() else {}
        return {name: stored[name] for name in names} | dict(
            unpack(self._state.get("frozen", {}), None, tensors)
        )

    def load_weights(self, model: torch.nn.Module) -> None:
        """Warns instead if they do not fit."""
        own: dict[str, Any] = dict(model.named_parameters()) | dict(model.named_buffers())
        try:
            values = self.read(with_optimizer=False)
            fits = all(is_lazy(own[name]) or own[name].shape == value.shape for name, value in values.items())
        except (Error, LookupError):
            fits = False
        if not fits:
            warn(f"the model has not received the weights of {self._folder}, which are damaged or do not fit")
            return
        for name, value in values.items():
            if is_lazy(own[name]):
                own[name].materialize(value.shape)
            own[name].detach().copy_(value)


def find_checkpoint(run_dir: str, resume: str) -> Checkpoint | None:
    """The workers report one that is missing or damaged."""
    try:
        path = resume and _native.find_checkpoint(run_dir if resume == "auto" and run_dir else resume)
        return Checkpoint(Path(path)) if path else None
    except (Error, OSError, ValueError, LookupError, TypeError, AttributeError):
        return None


def _crc32(tensor: Tensor) -> int:
    content: Any = (ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr())
    return zlib.crc32(content)
