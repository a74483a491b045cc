"""A trainer's conversions. Those for evaluation and prediction are made when they are first needed."""

import contextlib
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from .._convert import Conversion, convert_evaluation, convert_prediction, convert_training, write_folder
from .._convert.batch import Loss, without_targets
from .._convert.padding import PaddingCheck
from .._convert.weights import Weights
from .._errors import Error
from .columns import Columns
from .engine import Engine
from .model_changes import ModelChanges, changed_value


class Graphs:
    def __init__(
        self,
        model: torch.nn.Module,
        loss: Loss | None,
        batch: Any,
        trained: Collection[str],
        weights: Weights,
        engine: Engine,
        trims_padding: bool,
    ) -> None:
        self._model, self._loss, self._engine = model, loss, engine
        self.example, self.columns = batch, Columns(model)
        self.training = self.columns.convert(
            batch, lambda b: convert_training(model, b, loss, trained, weights)
        )
        self.changes = ModelChanges(model)
        self._padding = PaddingCheck(self.training) if trims_padding else None
        self.trained = {name for layer in self.training.manifest["layers"] for name in layer["parameters"]}
        self._current: dict[str, Conversion] = {}  # by purpose
        self._written: tuple[str, ...] | None = None

    @property
    def evaluation(self) -> Conversion | None:
        return self._current.get("evaluate")

    def absorb(self, other: "Graphs") -> bool:
        """Takes the guards of a later conversion, if that computes the same."""
        own, new = self.training, other.training
        if own.manifest != new.manifest or self.changes.replaced():
            return False
        captured = [each["name"] for each in own.manifest["tensors"] if not each["state_names"]]
        # A captured tensor that was written in place equals itself, but other processes have the old one.
        if captured and self._engine.processes > 1:
            return False
        if not all(torch.equal(own.tensors[name], new.tensors[name]) for name in captured):
            return False
        own.guards, self.changes = new.guards, other.changes
        return True

    def forget_forward_graphs(self) -> None:
        self._current.clear()

    def checked_tensors(self, conversion: Conversion, batch: Any) -> list[Tensor]:
        tensors = conversion.flatten(self.columns.adapt(batch))
        if any(tensor.device.type != "cpu" or tensor.layout != torch.strided for tensor in tensors):
            raise Error("a batch must hold dense tensors on the CPU", code="invalid-argument")
        _reject_other_fixed_sizes(conversion, tensors)
        conversion.native.check(tensors)
        # A data set may refill its tensors while earlier batches are in use.
        return [tensor.detach().clone() for tensor in tensors]

    def training_tensors(self, batch: Any) -> list[Tensor]:
        tensors = self.checked_tensors(self.training, batch)
        if self._padding is not None:
            self._padding.check(tensors)
        return tensors

    def for_evaluation(self, batch: Any) -> Conversion:
        return self._fitting(
            "evaluate", batch, lambda b: convert_evaluation(self._model, b, self._loss, self.training)
        )

    def for_prediction(self, inputs: Any) -> tuple[Conversion, list[Tensor]]:
        conversion = self._fitting(
            "predict", inputs, lambda b: convert_prediction(self._model, b, self.training)
        )
        return conversion, self.checked_tensors(conversion, inputs)

    def _fitting(self, purpose: str, batch: Any, convert: Callable[[Any], Conversion]) -> Conversion:
        """The last conversion for this purpose, unless the model or the batch's structure has changed."""
        if purpose in self._current and not changed_value(self._current[purpose]):
            with contextlib.suppress(Error):
                self.checked_tensors(self._current[purpose], batch)
                if self._engine.launched and not self._engine.in_call:  # a callback may have set others
                    self._engine.set_graphs(self._current[purpose])
                return self._current[purpose]
        conversion = convert(self.columns.adapt(batch))
        self._engine.set_graphs(conversion)
        self._current[purpose] = conversion
        return conversion

    def write(self, run_dir: Path, with_prediction: bool = False) -> None:
        """Writes the model folder, for ``millrace export`` and ``millrace predict``."""
        found = dict(self._current)
        is_written = {*found, "predict"} <= set(self._written or ())
        if with_prediction and "predict" not in found and not is_written:
            with contextlib.suppress(Error):  # `millrace predict` then says that it is missing
                inputs = without_targets(self.columns.adapt(self.example), self._loss)
                found["predict"] = convert_prediction(self._model, inputs, self.training)
        if self._written is None or not found.keys() <= set(self._written):
            write_folder(run_dir / "model", self.training, found.get("evaluate"), found.get("predict"))
            self._written = tuple(found)


def _reject_other_fixed_sizes(conversion: Conversion, tensors: list[Tensor]) -> None:
    for entry, tensor in zip(conversion.manifest["inputs"], tensors, strict=True):
        if len(entry["shape"]) != tensor.dim():
            continue
        for dim, (size, found) in enumerate(zip(entry["shape"], tensor.shape, strict=True)):
            if isinstance(size, int) and size != found:
                raise Error(
                    f"input `{entry['name']}`: expected size {size} in dimension {dim}, as in the first "
                    f"batch, found {list(tensor.shape)}; conversion fixes image and feature sizes, sizes of "
                    "1, and lengths that the model loops over, so pad or resize all batches to one size",
                    code="invalid-argument",
                )
