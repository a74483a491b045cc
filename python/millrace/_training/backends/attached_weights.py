"""The weights of a model that Python calls. Checkpoints and exports read them in the module."""

import json
from collections.abc import Collection, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from ... import _native, _torch
from ..._convert import write_folder
from ..._convert.ir.model_format import GraphEntry
from ..._convert.module.state import named_tensors, substituted, uncompiled
from ..._convert.passes.manifest import state_names, tensor_entry
from ..._convert.weights.weights import FileWeights, Weights
from ..._errors import invalid
from ..._quantized import QuantizedTensor, codes_of, encoding_of
from ..._script.optimizer import OptimizerReader
from ..state.masters import Masters, convert_state
from ..state.writes import Writes


def copy_of_module(model: torch.nn.Module, weights: Weights) -> dict[str, Tensor]:
    with substituted(model, weights.read_all(model) if isinstance(weights, FileWeights) else {}):
        state = model.state_dict()
    writable = (key for key, each in state.items() if not isinstance(each, QuantizedTensor))
    state.update({key: state[key].clone() for key in writable if isinstance(state[key], Tensor)})
    return state


def export_tensors(
    tensors: dict[str, Tensor],
    keys: Mapping[str, list[str]],
    path: str,
    max_shard_bytes: int,
    sources: list[str],
) -> None:
    """Writes each tensor under its ``keys``, as the workers' export does. It replaces none of ``sources``."""
    model = _native.Model(json.dumps(_manifest("weights", tensors, keys)), tensors)
    model.export_weights(path, max_shard_bytes, sources)


def _manifest(
    model_name: str,
    tensors: Mapping[str, Tensor],
    keys: Mapping[str, list[str]],
    in_checkpoints: Collection[str] = (),
) -> dict[str, object]:
    """Lists the tensors in the format of a model folder, which needs one layer. It accepts no batch."""
    empty: GraphEntry = {"nodes": [], "outputs": []}
    refusal = {
        "holds": ["lt", "N", 0],
        "text": "a model that converts whole; this folder holds only weights",
    }
    return {
        "artifact": "model",
        "version": 1,
        "name": model_name,
        "dtype": "float32",
        "purpose": "train",
        "inputs": [{"name": "input", "dtype": "float32", "shape": ["B"]}],
        "example": {"B": 1},
        "guards": [refusal],
        "tensors": [
            tensor_entry(name, "buffer" if name in in_checkpoints else "constant", tensor, keys.get(name, []))
            for name, tensor in tensors.items()
        ],
        "whole_batch": "",
        "statistics": empty,
        "layers": [
            {
                "name": "python",
                "parameters": [],
                "buffers": list(in_checkpoints),
                "outputs": [{"dtype": "float32", "shape": [], "gradient": False}],
                "forward": {
                    "nodes": [{"op": "aten::sum", "args": [{"value": "input.0"}], "outputs": ["loss"]}],
                    "outputs": ["loss", *(f"tensor.{name}" for name in in_checkpoints)],
                },
                "input_gradient": empty,
                "weight_gradient": empty,
            }
        ],
    }


class AttachedWeights:
    def __init__(self, model: torch.nn.Module, optimizer: OptimizerReader) -> None:
        self._model, self._optimizer = model, optimizer
        self._masters = Masters({})
        self._changing: set[str] = set()  # trained or written during this run
        self._adopt()
        self._unchanged = Writes({n: t for n, t in self._tensors().items() if n not in self._changing})
        self._saved: Writes | None = None  # from a checkpoint until the next step
        self._folder: dict[str, object] | None = None  # the manifest that was last written

    def follow_optimizer(self) -> None:
        """Adopts parameters that were added to the optimizer. Called before each step."""
        self._saved = None
        if self._optimizer.change():
            self._adopt()

    def for_optimizer(self) -> AbstractContextManager[None]:
        """Temporarily replaces trained 16-bit parameters with their float32 masters."""
        return self._masters.in_place(self._optimizer.optimizers)

    def release(self) -> None:
        """Converts the optimizer's state, so that it can step on the model's own weights."""
        for name in self._masters.values:
            convert_state(self._optimizer.optimizers, self._optimizer.named_parameters()[name])

    def load(self, values: Mapping[str, Tensor], is_complete: bool) -> None:
        """Takes weights, and the state of Millrace's optimizers, by their names in checkpoints.

        A whole conversion's checkpoint is not complete: it leaves out the parameters that it does not use.
        """
        weights = {name: value for name, value in values.items() if name.rpartition("/")[0] not in values}
        own = self._tensors()
        buffers = {
            f"{path}.{key}".lstrip("."): (_torch.buffers(module), key)
            for path, module in self._model.named_modules()
            for key in _torch.buffers(module)
        }
        fitting = {name for name, value in weights.items() if name in own and own[name].shape == value.shape}
        missing = self._optimizer.named_parameters().keys() - weights.keys() if is_complete else set()
        for name in sorted(missing | (weights.keys() - fitting - buffers.keys())):
            saved, found = (list(each[name].shape) if name in each else "nothing" for each in (weights, own))
            raise invalid(f"the checkpoint was made with {name} = {saved}, this run has {found}")
        for name, value in weights.items():
            if name in fitting:
                own[name].data.copy_(value)
            else:  # the forward pass has created or resized it
                namespace, key = buffers[name]
                namespace[key] = value.clone()
        self.continue_from(weights)
        for name in values.keys() - weights.keys():
            self._optimizer.set_state(name, values[name])

    def continue_from(self, values: Mapping[str, Tensor]) -> None:
        """Marks these tensors as changed, and takes their masters. The model holds them, perhaps rounded."""
        self._changing.update(values)
        for name, master in self._masters.values.items():
            if name in values and values[name].shape == master.shape:
                master.copy_(values[name])

    def changed(self) -> set[str]:
        """Returns the names of the tensors that this run trains or has written."""
        tensors, unchanged = self._tensors(), self._unchanged.tensors
        self._changing.update(self._unchanged.take(unchanged))
        kept = unchanged.keys() | self._model.state_dict().keys()  # a new non-persistent buffer is a cache
        self._changing.update(
            name for name in kept & tensors.keys() if unchanged.get(name) is not tensors[name]
        )
        return self._changing

    def for_checkpoint(self) -> dict[str, Tensor]:
        """Returns the tensors that this run has changed, which a restarted script would not have."""
        tensors, changed = self._tensors(), self.changed()
        self._saved = Writes({name: tensor for name, tensor in tensors.items() if name in changed})
        self._masters.follow_edits()
        return {name: self._masters.values.get(name, each) for name, each in self._saved.tensors.items()}

    def take_edits(self) -> bool:
        """Whether the user has changed them since the checkpoint of this step."""
        return self._saved is not None and bool(self._saved.take(self._saved.tensors))

    def export(self, path: str, max_shard_bytes: int, sources: list[str]) -> None:
        export_tensors(self._tensors(), self._keys(), path, max_shard_bytes, sources)

    def write(self, run_dir: Path) -> None:
        """After a checkpoint: writes a model folder with which ``millrace export`` reads it."""
        quantized = {name: each for name, each in self._model.named_parameters() if encoding_of(each)}
        tensors = self._tensors() | quantized | self._masters.values
        name = type(uncompiled(self._model)).__name__
        manifest = _manifest(name, tensors, self._keys(), sorted(self._changing & tensors.keys()))
        if manifest != self._folder:
            folder: Any = SimpleNamespace(
                manifest=manifest, tensors={n: codes_of(t).data.cpu() for n, t in tensors.items()}
            )
            write_folder(run_dir / "model", folder)
            self._folder = manifest

    def _keys(self) -> dict[str, list[str]]:
        return state_names(self._model, named_tensors(self._model))

    def _adopt(self) -> None:
        self._optimizer.adopt({name for group in self._optimizer.find_parameters() for name in group})
        before, self._masters = self._masters, Masters(self._optimizer.named_parameters())
        self.continue_from(before.values)
        self._changing.update(self._optimizer.named_parameters())

    def _tensors(self) -> dict[str, Tensor]:
        return {
            name: tensor
            for name, tensor in named_tensors(self._model).items()
            if not torch.nn.parameter.is_lazy(tensor)
            and tensor.layout == torch.strided
            and not isinstance(tensor, QuantizedTensor)
        }
