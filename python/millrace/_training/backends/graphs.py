"""The conversions of a model that converts whole: one per purpose and kind of batch, made when needed."""

import contextlib
from collections.abc import Collection, Iterator
from pathlib import Path

import torch
from torch import Tensor

from ... import _native
from ..._convert import Conversion, convert_evaluation, convert_prediction, convert_training, write_folder
from ..._convert.capture.extensions import reject_in_other_processes
from ..._convert.check.repeats import find_mismatch
from ..._convert.conversion_cache import OTHER_ARGUMENTS, OTHER_SIZE
from ..._convert.ir.model_format import Manifest
from ..._convert.masks import with_full_masks_on_host
from ..._convert.module.batch import copy_batch, without_targets
from ..._convert.rejection import unsupported
from ..._convert.steps.conversion import repeat_check, split_like
from ..._convert.weights.weights import Weights
from ..._errors import Error, warn
from ..._reports.plan import Plan
from ..._script.config import check_replacement
from ..data.columns import Columns
from ..engine import Engine
from .eager_model import EagerModel
from .fallback import Fallback
from .model_changes import ModelChanges, changed_value
from .variants import GraphVariant, Shapes, Variants


class Graphs:
    """A purpose is ``train``, ``evaluate`` or ``predict``.

    ``training`` is the first conversion. It decides the layers and their weights, and thus the plan.
    """

    def __init__(
        self,
        eager: EagerModel,
        batch: object,
        trained: Collection[str],
        weights: Weights,
        engine: Engine,
        fallback: Fallback,
        trims_padding: bool,
        split_from: float,
    ) -> None:
        model, loss = eager.model, eager.loss
        self._eager, self._engine, self._fallback = eager, engine, fallback
        self._optimized, self._trims_padding = trained, trims_padding
        self.example, self.columns = batch, Columns(model)
        device = torch.device(fallback.config.train.get("device", "cpu"))
        self._gpu = None if device.type == "cpu" else torch.device(device.type, device.index or 0)
        self.training = self.columns.convert(
            batch,
            lambda b: convert_training(
                model,
                b,
                loss,
                trained,
                weights,
                split_from=split_from,
                device=self._gpu,
            ),
        )
        self._check_operators(self.training)
        self.changes = ModelChanges(model)
        self.trained = {name for layer in self.training.manifest["layers"] for name in layer["parameters"]}
        self._variants = {purpose: Variants() for purpose in ("train", "evaluate", "predict")}
        # Under a launcher, all processes must choose alike from `_variants`. These are filled during calls.
        self._own = {purpose: Variants() for purpose in self._variants}
        self._first = self._variants["train"].current = GraphVariant(self.training, self.columns.adapt(batch))
        self._variants["train"].use(self._first)
        self._own["train"].use(self._first)
        self._written: tuple[str, ...] | None = None
        eager.note_modes()
        fallback.conversions += 1

    def current(self, purpose: str) -> Conversion:
        variant = self._variants[purpose].current
        assert variant is not None
        return variant.conversion

    def example_tensors(self) -> list[Tensor]:
        tensors = self._first.tensors(copy_batch(self.columns.adapt(self.example)))
        if self._trims_padding:
            self._first.padding.check(tensors)
        return tensors

    def change(self) -> str | None:
        """Names what has changed in the model since it was converted for training."""
        current = self._variants["train"].current or self._first
        return self.changes.of_training(self.training) or (
            None if current is self._first else changed_value(current.conversion)
        )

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

    def drop_changed(self, purpose: str) -> None:
        """Makes the next batch select its graphs again if the model has changed."""
        variants = self._variants[purpose]
        if variants.current is not None and changed_value(variants.current.conversion):
            variants.current = None

    def forget_forward_graphs(self) -> None:
        for caches in (self._variants, self._own):
            caches["evaluate"].clear()
            caches["predict"].clear()

    def forget_variants(self) -> None:
        """Keeps only the first conversion."""
        self.forget_forward_graphs()
        for caches in (self._variants, self._own):
            caches["train"].clear()
            caches["train"].use(self._first)

    def tensors(self, purpose: str, batch: object) -> list[Tensor] | None:
        """Returns the batch's tensors, if the graphs that the workers have accept it."""
        variants, batch = self._variants[purpose], self.columns.adapt(batch)
        if variants.current is None:
            return None
        try:
            tensors = variants.current.tensors(batch)
        except Error:
            return None
        if purpose == "train" and self._trims_padding:
            variants.current.padding.check(tensors)
        variants.calls += 1
        if not self._still_agrees(purpose, batch, tensors):
            return None
        inputs = self.current(purpose).manifest["inputs"]
        return tensors if self._gpu is None else with_full_masks_on_host(inputs, tensors)

    def _still_agrees(self, purpose: str, batch: object, tensors: list[Tensor]) -> bool:
        """Compares the graphs with the module again, if that is due. Raises if nothing can take over."""
        conversion, eager = self.current(purpose), self._eager
        wanted = conversion.count_call(tensors, self._fallback.config.train.get("device", "cpu") == "cpu")
        if wanted is None or changed_value(conversion) or self.changes.replaced():
            return True
        modes = eager.training_modes() if purpose == "train" else contextlib.nullcontext()
        with modes, self._reading_initial_weights():
            reason = find_mismatch(
                lambda: repeat_check(eager.model, batch, eager.loss, conversion, self.training, wanted)
            )
        if reason:
            self._fallback.accept(purpose, Error(reason, code="unsupported"))
            self._fallback.mismatch = reason
            for caches in (self._variants, self._own):
                caches[purpose].clear()
        return not reason

    def unchecked_tensors(self, purpose: str, shard: object) -> list[Tensor]:
        """Flattens a shard without the size guards of whole batches. Empty if it lacks ``structure``."""
        if (variant := self._variants[purpose].current) is not None:
            with contextlib.suppress(Error):
                return variant.flatten(self.columns.adapt(shard))
        return []

    def structure(self, purpose: str) -> str:
        variant = self._variants[purpose].current
        return "" if variant is None else variant.structure

    def select(self, purpose: str, batch: object, plan: Plan, sets_graphs: bool = True) -> bool:
        """Gives the workers graphs that accept the batch. Returns False if it has to run in Python.

        Without ``sets_graphs``, process 0 gives them its own conversion of the same batch.
        """
        variants = self._variants[purpose]
        found = self._cache(purpose).find(self.columns.adapt(batch))
        variant = found if isinstance(found, GraphVariant) else self._add(purpose, batch, found, plan)
        if variant is None:
            variants.current = None
            return False
        # Under a launcher, a callback in process 0 may have set others.
        if variant is not variants.current or (self._engine.launched and not self._engine.in_call):
            if sets_graphs:
                self._engine.set_graphs(variant.conversion, variant.manifest_text)
            variants.current = variant
        return True

    def _cache(self, purpose: str) -> Variants:
        return (self._own if self._engine.launched and self._engine.in_call else self._variants)[purpose]

    def _add(self, purpose: str, batch: object, objection: Error | None, plan: Plan) -> GraphVariant | None:
        variants, fallback, adapted = self._cache(purpose), self._fallback, self.columns.adapt(batch)
        if purpose in fallback.reasons:
            return None
        earlier = variants.earlier_shapes(adapted)
        cause = OTHER_SIZE if earlier else OTHER_ARGUMENTS
        if objection is not None:
            fallback.check_batch(purpose, batch, objection)
            if variants.is_paused(cause) and fallback.is_possible(purpose):
                fallback.record(purpose, f"nearly every batch needs another conversion ({objection})")
                if purpose == "train" and cause == OTHER_SIZE:  # a call can still make an integer a size
                    fallback.pauses |= variants.pauses()
                return None
        with fallback.on_failure(purpose, batch), self._reading_initial_weights():
            variant = GraphVariant(self._convert(purpose, adapted, earlier, plan), adapted)
            variant.tensors(adapted)
            self._check_operators(variant.conversion)
            fallback.conversions += 1
            variants.use(variant)
            if objection is not None:
                variants.count(variant, cause, earlier)
            return variant
        return None

    @contextlib.contextmanager
    def _reading_initial_weights(self) -> Iterator[None]:
        """Frees the workers' spare memory for reading the initial weights, and pages those out afterwards."""
        _native.return_freed_memory()
        try:
            yield
        finally:
            for name in () if self.training.weights.in_files else self.trained:
                _native.release_pages(self.training.tensors[name])

    def _check_operators(self, conversion: Conversion) -> None:
        if self._engine.processes > 1 and not self._engine.launched:
            reject_in_other_processes(conversion.manifest)

    def _convert(self, purpose: str, batch: object, earlier: Shapes, plan: Plan) -> Conversion:
        model, loss, first = self._eager.model, self._eager.loss, self.training
        if purpose == "evaluate":
            return convert_evaluation(model, batch, loss, first, earlier)
        if purpose == "predict":
            return convert_prediction(model, batch, first, earlier)
        for like in (None, first):  # its own cuts send the least between stages
            with self._eager.training_modes():
                new = convert_training(
                    model,
                    batch,
                    loss,
                    self._optimized,
                    first.weights,
                    earlier,
                    like,
                    split_like(first),
                    self._gpu,
                )
            if _weights_by_layer(new.manifest) == _weights_by_layer(first.manifest):
                check_replacement(new, plan)
                _order_like(first.manifest, new.manifest)
                return new
        reason = "this batch trains other parameters or updates other buffers than the first one"
        raise unsupported("", reason, "use the same submodules for every batch")

    def write(self, run_dir: Path, with_prediction: bool = False) -> None:
        """Writes the model folder, for ``millrace export`` and ``millrace predict``."""
        found = {each: self.current(each) for each in ("evaluate", "predict") if self._variants[each].current}
        is_written = {*found, "predict"} <= set(self._written or ())
        if with_prediction and "predict" not in found and not is_written:
            # After a failure, `millrace predict` says that it is missing.
            with contextlib.suppress(Error), self._reading_initial_weights():
                inputs = without_targets(self.columns.adapt(self.example), self._eager.loss)
                found["predict"] = convert_prediction(self._eager.model, inputs, self.training)
        if self._written is None or not found.keys() <= set(self._written):
            try:
                with self._reading_initial_weights():
                    write_folder(
                        run_dir / "model", self.training, found.get("evaluate"), found.get("predict")
                    )
            except Error as error:
                if error.code != "unsupported":
                    raise
                if self._written is None:
                    warn(f"`millrace export` and `millrace predict` cannot use this run: {error.message}")
            self._written = tuple(found)


def _weights_by_layer(manifest: Manifest) -> list[tuple[str, set[str], list[str]]]:
    return [(layer["name"], set(layer["parameters"]), layer["buffers"]) for layer in manifest["layers"]]


def _order_like(first: Manifest, manifest: Manifest) -> None:
    """Orders each layer's parameters as in ``first``, which has fixed their places in the flat buffers."""
    parts = manifest["sequence"]["layers"] if "sequence" in manifest else []
    for index, (original, layer) in enumerate(zip(first["layers"], manifest["layers"], strict=True)):
        of_part = parts[index].get("weight_gradient") if parts else None
        for graph in filter(None, (layer["weight_gradient"], of_part)):
            gradients = dict(zip(layer["parameters"], graph["outputs"], strict=True))
            graph["outputs"] = [gradients[name] for name in original["parameters"]]
        layer["parameters"] = list(original["parameters"])
