"""Hands out a run's weights: as a state dict, or as a folder that Transformers and peft load."""

import copy
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from .. import _native
from .._convert.state import substituted, uncompiled, uncompiled_name
from .._convert.weight_names import is_pretrained
from .._convert.weights import FileWeights, Weights
from .run import Run


def current_state(run: Run) -> dict[str, Any]:
    with run.workers():
        state = run.model.state_dict()
        keys = {uncompiled_name(key): key for key in state}
        for name, tensor in run.engine.call("state_dict").items():
            state[keys[name]] = tensor.to(state[keys[name]].dtype)
    run.taken_steps = run.position.step
    return state


def copy_of_module(model: torch.nn.Module, weights: Weights) -> dict[str, Any]:
    with substituted(model, weights.read_all(model) if isinstance(weights, FileWeights) else {}):
        state = model.state_dict()
    state.update({key: value.clone() for key, value in state.items() if isinstance(value, Tensor)})
    return state


def export(run: Run, folder: Path, max_shard_bytes: int) -> None:
    with run.workers():
        manifest = run.export(f"{folder}/", max_shard_bytes)
        run.taken_steps = run.position.step
        if run.leads:
            _add_library_files(run.model, manifest, folder)


def _add_library_files(module: torch.nn.Module, manifest: Mapping[str, Any], folder: Path) -> None:
    model: Any = uncompiled(module)
    if getattr(model, "peft_config", None) and hasattr(model, "save_pretrained"):
        model.save_pretrained(str(folder), state_dict=_exported_state(manifest, folder))
    elif is_pretrained(model):
        config = copy.deepcopy(model.config)
        config.architectures = [type(model).__name__]
        config.dtype = model.dtype
        config.save_pretrained(folder)
    if hasattr(getattr(model, "generation_config", None), "to_json_file"):
        # Its save_pretrained rejects settings that loading only warns about.
        model.generation_config.to_json_file(folder / "generation_config.json")


def _exported_state(manifest: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Maps the files, so only the adapters are read. A tied weight gets all its names."""
    state = _native.map_weights(str(folder))
    for entry in manifest["tensors"]:
        for stored in state.keys() & entry["state_names"]:
            state |= dict.fromkeys(entry["state_names"], state[stored])
    return state
