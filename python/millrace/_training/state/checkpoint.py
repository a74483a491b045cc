"""Reads the checkpoint to resume, without the workers, which cannot start before the first batch."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from ... import _native
from ..._errors import Error, warn
from ..serialization import decode, unpack
from .constants import SavedConstants, copy_weight, restore_constants


class Progress(NamedTuple):
    step: int = 0
    epoch: int = 0
    step_in_epoch: int = 0


class Checkpoint:
    """``folder`` is None in a process whose host lacks the files. It then has only the manifest."""

    def __init__(self, folder: Path | None, manifest_text: str = "") -> None:
        self.folder = folder
        if folder is not None and not manifest_text:
            manifest_text = (folder / "manifest.json").read_text(encoding="utf-8")
        manifest = json.loads(manifest_text)
        self.progress = Progress(*(int(manifest[key]) for key in Progress._fields))
        self.seed = int(manifest["seed"])
        self.batch, self.optimizer = int(manifest["batch"]), str(manifest["optimizer"])
        self.stream_state = str(manifest.get("stream_state", ""))
        self._names = dict.fromkeys(each["name"] for each in manifest["tensors"])
        text = manifest.get("identity", {}).get("values", {}).get("run.user_text")
        self._state = dict(decode(text, "state of the optimizer")) if text else {}
        self.flags: dict[str, bool] = dict(self._state.get("flags", {}))  # see RunState.flags
        self.fallback = str(self._state.get("fallback", ""))  # why Python called the model
        self.constants: SavedConstants = self._state.get("constants", {})

    def read(self, with_optimizer: bool) -> dict[str, Tensor]:
        """Returns the weights, and perhaps the state of Millrace's optimizer."""
        return dict(self.tensors(with_optimizer))

    @property
    def is_shared(self) -> bool:
        """Whether several processes have written it, which they do only into a folder that all share."""
        return self.folder is not None and any(self.folder.glob("tensors-*.safetensors"))

    def load_weights(self, model: torch.nn.Module) -> list[str]:
        """Copies the weights into the model, and names them. If they are damaged or do not fit, it warns."""
        assert self.folder is not None
        own: dict[str, Any] = dict(model.named_parameters()) | dict(model.named_buffers())
        try:
            fits = all(is_lazy(own[name]) or own[name].shape == value.shape for name, value in self.tensors())
        except (Error, LookupError, TypeError, ValueError):
            fits = False
        if not fits:
            warn(f"the model has not received the weights of {self.folder}, which are damaged or do not fit")
            return []
        restore_constants(model, self.constants, self.folder)
        names = []
        for name, value in self.tensors():  # read again, so that only one at a time takes memory
            copy_weight(own[name], value)
            names.append(name)
        return names

    def _is_optimizer_state(self, name: str) -> bool:
        return name.rpartition("/")[0] in self._names

    def tensors(self, with_optimizer: bool = False) -> Iterator[tuple[str, Tensor]]:
        """Yields the workers' tensors, and then the frozen ones that the run has changed."""
        assert self.folder is not None
        reader, file = _native.CheckpointReader(str(self.folder)), self.folder / "user.safetensors"
        tensors = _native.map_weights(str(file)) if file.exists() else {}
        frozen = dict(unpack(self._state.get("frozen", {}), None, tensors))
        for name in self._names:
            if name not in frozen and (with_optimizer or not self._is_optimizer_state(name)):
                yield name, reader.read(name)
        yield from frozen.items()


def find_checkpoint(run_dir: str, resume: str) -> Checkpoint | None:
    """Returns the checkpoint to resume; None if it is missing or damaged, which the workers report."""
    try:
        path = resume and _native.find_checkpoint(run_dir if resume == "auto" and run_dir else resume)
        return Checkpoint(Path(path)) if path else None
    except (Error, OSError, ValueError, LookupError, TypeError, AttributeError):
        return None
