"""Hands out a run's weights: as a state dict, or as a folder that Transformers and peft load."""

import copy
from pathlib import Path
from typing import Any

from torch import Tensor

from .._convert.module.state import uncompiled
from .._convert.weights.weight_names import is_pretrained, uses_peft
from .._errors import Error
from .run import Run


def current_state(run: Run) -> dict[str, Tensor]:
    with run.workers():
        state = run.backend.state_dict()
    run.taken_steps = run.position.step
    return state


def export(run: Run, folder: Path, max_shard_bytes: int) -> None:
    """Writes the weights and the libraries' files. A folder with other weights gets only adapters."""
    model: Any = uncompiled(run.model)
    has_adapters = uses_peft(model)
    with run.workers():
        state = run.backend.state_dict(copies_frozen=False) if has_adapters else None
        refusal = None
        try:
            run.backend.export(f"{folder}/", max_shard_bytes)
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
