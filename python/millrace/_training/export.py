"""Hands out a run's weights: as a state dict, or as a folder that Transformers and peft load."""

import copy
import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from .. import _native
from .._convert.module.state import uncompiled, uncompiled_name
from .._convert.weights import formats, weight_names
from .._convert.weights.stored import ConvertedFile, InSafetensors, open_safetensors
from .._convert.weights.weight_names import is_pretrained, uses_peft
from .._convert.weights.weights import equal_files
from .._errors import Error, invalid, warn
from .._quantized import QuantizedTensor
from .backends.attached_weights import export_tensors
from .run import Run

_GENERATION_FILE = "generation_config.json"


def current_state(run: Run) -> dict[str, Tensor]:
    with run.workers():
        state = run.backend.state_dict()
    run.taken_steps = run.position.step
    return state


def export(run: Run, folder: Path, max_shard_bytes: int) -> None:
    """Writes the weights and the libraries' files. A folder with other weights gets only adapters."""
    model: Any = uncompiled(run.model)
    has_adapters, base = uses_peft(model), weight_names.published_base(model)
    with run.workers():
        state = run.backend.state_dict(copies_frozen=False) if has_adapters else None
        writes_weights = not has_adapters or base is None or _needs_base(run, base, folder)
        try:
            if writes_weights:
                run.backend.export(f"{folder}/", max_shard_bytes)
        except Error as error:
            if not (has_adapters and error.code == "invalid-argument" and run.engine.running):
                raise
            writes_weights = False
            if run.leads:
                warn(
                    f"{folder} holds other weights, so only the adapters were exported; for this model's "
                    "base too, choose another folder"
                )
        if run.leads:
            _warn_of_omissions(model, writes_weights)
        if run.leads and has_adapters:
            run.sources.check_adapter_output(folder)
            model.save_pretrained(str(folder), state_dict=state)
        if run.leads and writes_weights and base is not None:
            _rewrite_as_published(run, folder, max_shard_bytes)
            _write_configuration(base, folder)
        if run.leads and (writes_weights or not (folder / "config.json").exists()):
            _write_generation_settings(model, run.weights.path, folder)
        run.taken_steps = run.position.step


def _needs_base(run: Run, base: torch.nn.Module, folder: Path) -> bool:
    """Whether an export of adapters must write their base too. Under a launcher, process 0 decides."""
    needs = run.leads and not _adapters_suffice(run, base, folder)
    if run.engine.launched and not run.engine.in_call:
        return bool(run.engine.call(_native.Trainer.all_reduce_max, float(needs)))
    return needs


def _adapters_suffice(run: Run, base: torch.nn.Module, folder: Path) -> bool:
    """Whether the base is known to be as in its files, and the folder has no other.

    Quantized weights and those with merged adapters cannot be compared. They get a warning instead.
    """
    source = run.weights.path if run.weights.in_files else formats.on_disk(getattr(base, "name_or_path", ""))
    if any(folder.glob("model*.safetensors")) and not (source and formats.folder_of(source).samefile(folder)):
        return False
    adapters, merged = weight_names.adapter_names(run.model), _merged_weights(run.model)
    tensors = [
        (tensor, keys)
        for tensor, keys in weight_names.tied_keys(run.model)
        if not all(weight_names.is_adapter_key(key, adapters) for key in keys) and id(tensor) not in merged
    ]
    changed = run.backend.changed_tensors()
    if any(not changed.isdisjoint((*keys, *map(uncompiled_name, keys))) for _, keys in tensors):
        return False
    if any(isinstance(tensor, QuantizedTensor) for tensor, _ in tensors):
        return True  # a part of the base would not load
    own = [(tensor, keys) for tensor, keys in tensors if not tensor.is_meta]
    return source is not None and equal_files(run.model, own, source)


def _merged_weights(model: torch.nn.Module) -> set[int]:
    """Returns the ids of the frozen parameters in layers whose adapters are merged."""
    layers = (each for each in model.modules() if vars(each).get("merged_adapters"))
    return {id(each) for layer in layers for each in layer.parameters() if not each.requires_grad}


def _warn_of_omissions(model: torch.nn.Module, writes_weights: bool) -> None:
    if quantized := sum(isinstance(each, QuantizedTensor) for each in model.parameters()):
        rest = "" if writes_weights else " and the rest of the base, so load the adapters onto the same base"
        warn(
            f"the export leaves out the {quantized} quantized weights{rest}; for their values, close the "
            "trainer and save the model itself"
        )
    if _merged_weights(model):
        effect = "applies them twice" if writes_weights else "lacks any other change to those layers"
        warn(f"the adapters are merged, so the loaded export {effect}; call unmerge_adapter() first")


def _rewrite_as_published(run: Run, folder: Path, max_shard_bytes: int) -> None:
    """Replaces shards that have the module's keys with those that ``save_pretrained`` would write."""
    exported = open_safetensors(str(folder / "model.safetensors.index.json"))
    published = weight_names.publish(uncompiled(run.model), exported, run.weights.rules)
    if published == exported:
        return
    ready = {
        key: each
        for key, each in published.items()
        if isinstance(each, InSafetensors) and each.values.is_contiguous()
    }
    converted = ConvertedFile({key: each for key, each in published.items() if key not in ready})
    tensors = {key: each.values for key, each in (ready | converted.tensors).items()}
    export_tensors(tensors, {key: [key] for key in tensors}, f"{folder}/", max_shard_bytes, run.sources.paths)


def _write_configuration(base: Any, folder: Path) -> None:
    config = copy.deepcopy(base.config)
    config.architectures = [type(base).__name__]
    config.dtype = base.dtype
    (folder / "config.json").unlink(missing_ok=True)  # it may be a link to the base model's
    config.save_pretrained(folder)


def _write_generation_settings(model: Any, source: str | None, folder: Path) -> None:
    """Writes the settings that are beside the weights in ``source``, with the script's changes."""
    settings: Any = getattr(model, "generation_config", None)
    if not hasattr(settings, "to_json_file"):
        return
    if source is not None and (stored := formats.read_beside(source, _GENERATION_FILE)):
        defaults, own = type(settings).from_model_config(model.config).to_dict(), settings.to_dict()
        settings = type(settings).from_dict(stored)
        vars(settings).update({key: value for key, value in own.items() if value != defaults.get(key)})
    (folder / _GENERATION_FILE).unlink(missing_ok=True)
    # Its save_pretrained rejects settings that loading only warns about.
    settings.to_json_file(folder / _GENERATION_FILE)


def explain_missing_weights(model: torch.nn.Module) -> None:
    """Makes the methods of Transformers that fail on the meta device say what to call instead."""
    for module in filter(is_pretrained, model.modules()):
        for method in ("generate",) if uses_peft(module) else ("generate", "save_pretrained"):
            if hasattr(type(module), method):
                vars(module).setdefault(method, functools.partial(_call_with_weights, module, method))


def _call_with_weights(module: torch.nn.Module, method: str, /, *args: object, **kwargs: object) -> object:
    has_state_dict = any(isinstance(each, Mapping) for each in (*args, kwargs.get("state_dict")))
    if not has_state_dict and any(each.is_meta for each in module.parameters()):
        raise invalid(
            f"{method}() needs the weights, but this model is on the meta device; call "
            "trainer.export_weights(folder), and load that folder with millrace.load_pretrained"
        )
    return getattr(type(module), method)(module, *args, **kwargs)
