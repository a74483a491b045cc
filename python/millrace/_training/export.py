"""Hands out a run's weights: as a state dict, or as a folder that Transformers and peft load."""

import copy
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from .. import _native
from .._convert.module.state import substituted, uncompiled, uncompiled_name
from .._convert.weights.weight_names import is_pretrained, uses_peft
from .._convert.weights.weights import FileWeights, Weights
from .._errors import Error

if TYPE_CHECKING:
    from .run import Run


def current_state(run: "Run") -> dict[str, Any]:
    with run.workers():
        state = run.model.state_dict()
        keys = {uncompiled_name(key): key for key in state}
        for name, tensor in run.engine.call(_native.Trainer.state_dict).items():
            state[keys[name]] = tensor.to(state[keys[name]].dtype)
    run.taken_steps = run.position.step
    return state


def copy_of_module(model: torch.nn.Module, weights: Weights) -> dict[str, Any]:
    with substituted(model, weights.read_all(model) if isinstance(weights, FileWeights) else {}):
        state = model.state_dict()
    state.update({key: value.clone() for key, value in state.items() if isinstance(value, Tensor)})
    return state


def export(run: "Run", folder: Path, max_shard_bytes: int) -> None:
    """Writes the weights and the libraries' files. A folder with other weights gets only adapters."""
    model: Any = uncompiled(run.model)
    has_adapters = uses_peft(model)
    with run.workers():
        state = _state_for_peft(run) if has_adapters else None
        refusal = None
        try:
            run.export(f"{folder}/", max_shard_bytes)
        except Error as error:
            if not (has_adapters and error.code == "invalid-argument" and run.engine.running):
                raise
            refusal = error
        if run.leads and has_adapters:
            run.sources.check_adapter_output(folder)
            model.save_pretrained(str(folder), state_dict=state)
        if run.leads and refusal is None:
            _write_configurations(model, folder)
        elif run.leads:
            run.listener.console.note(f"{folder} holds other weights, so only the adapters were exported")
        run.taken_steps = run.position.step


def _write_configurations(model: Any, folder: Path) -> None:
    if is_pretrained(model) and not uses_peft(model):
        config = copy.deepcopy(model.config)
        config.architectures = [type(model).__name__]
        config.dtype = model.dtype
        (folder / "config.json").unlink(missing_ok=True)  # it may be a link to the base model's
        config.save_pretrained(folder)
    if hasattr(getattr(model, "generation_config", None), "to_json_file"):
        (folder / "generation_config.json").unlink(missing_ok=True)
        # Its save_pretrained rejects settings that loading only warns about.
        model.generation_config.to_json_file(folder / "generation_config.json")


def _state_for_peft(run: "Run") -> dict[str, Any]:
    """A state dict in which only the trained tensors are copies. Frozen ones may be mapped files."""
    state: dict[str, Any] = uncompiled(run.model).state_dict()
    if run.attached is None:
        training = run.graphs.training
        entries = training.manifest["tensors"]
        trained = run.engine.call(
            _native.Trainer.read_state, [each["name"] for each in entries if each["kind"] != "constant"]
        )
        for entry in entries:
            for key in state.keys() & entry["state_names"]:
                if entry["name"] in trained:
                    state[key] = trained[entry["name"]].to(state[key].dtype)
                elif state[key].is_meta:
                    state[key] = training.tensors[entry["name"]]
    return state
