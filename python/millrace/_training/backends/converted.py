"""The backend of a model that converts whole: Millrace's workers train a copy of its weights."""

import contextlib
from collections.abc import Mapping
from pathlib import Path

from torch import Tensor

from ... import _native
from ..._convert import Conversion
from ..._convert.ir.model_format import changing_tensors
from ..._convert.module.state import substituted, uncompiled, uncompiled_name
from ..._errors import Error, invalid
from ..._formats.documents import RunConfig
from ..._parallel.reporting.report import Explanation
from ..._quantized import QuantizedTensor
from ..._reports.plan import Plan
from ..._reports.verification import Verification
from ..._script.config import check_replacement, describe_batch_norm
from ..._script.devices import device_of, moved
from ..._script.optimizer import Settings
from ..data.data import LossSums
from ..state.updates import SavedOptimizer
from .backend import Backend, RunContext
from .converted_check import Verifier
from .explanation import explain_plan
from .graphs import Graphs
from .model_changes import read_flags


def convert_whole(run: RunContext, batch: object, plan: Plan | None = None) -> Graphs | None:
    """Converts the model for training, on ``plan`` if there is one. Returns None if it must fall back."""
    trained = [name for group in run.updates.optimizer.find_parameters() for name in group]
    balanced = run.config.parallel.get("assignment") == "balanced"
    with run.fallback.on_failure("train", batch):
        graphs = Graphs(
            run.eager,
            batch,
            trained,
            run.weights,
            run.engine,
            run.fallback,
            balanced,
            run.config.split_from(),
        )
        if run.updates.optimizer.has_unknown_class:  # it may update only the rows that were looked up
            graphs.training.reject_sparse_gradients()
        if plan is not None:
            check_replacement(graphs.training, plan)
        run.fallback.check_division(graphs.training.manifest["whole_batch"])
        return graphs
    return None


class ConvertedBackend(Backend):
    def __init__(self, run: RunContext, graphs: Graphs) -> None:
        self._run = run
        self._saved_optimizers: tuple[list[SavedOptimizer], Mapping[str, Tensor]] | None = None
        run.updates.optimizer.adopt(graphs.trained)
        if not (run.live or run.updates.optimizer.why_not_native()):
            run.pinned.move(run.model)
        run.engine.start(*self._describe(graphs))
        self.graphs, self.columns = graphs, graphs.columns

    def attach(self) -> None:
        """Plans the run for the current graphs, and links the model's tensors to them."""
        if note := describe_batch_norm(self.graphs.training, self._run.read_plan()):
            self._run.warn_once(note)
        self._run.constants.attach(self.graphs.training)
        self._run.link.attach(self.graphs.training)

    def detach(self) -> dict[str, Tensor]:
        """Gives the model and the optimizer their state back. Returns the tensors that have changed."""
        run = self._run
        run.link.gather()
        values = self._read_trained() | run.link.modified_frozen()
        run.link.detach()
        run.link.watch_edits(False)
        run.state.flags.update(read_flags(run.model).items() - self.graphs.changes.flags.items())
        return values

    def plan_for(self, batch: object) -> Plan:
        return self._run.plan

    def show_plan(self) -> None:
        _ = self._run.plan
        self._run.listener.show_plan()

    def explain(self) -> Explanation:
        return explain_plan(type(self._run.model).__name__, self._run.known_plan, self._run.steps)

    def verify(self, batch: object, tensors: list[Tensor]) -> Verification:
        run = self._run
        run.link.advanced = True  # the trial step gives the workers new memory
        verifier = Verifier(run, self.graphs.current("train"))
        return verifier.run(self.columns.adapt(batch), tensors)

    def predict(self, inputs: object) -> object:
        if self.select("predict", inputs) and (tensors := self.tensors("predict", inputs)) is not None:
            outputs = self._run.engine.call(_native.Trainer.predict, tensors)
            return self.graphs.current("predict").unflatten(moved(outputs, device_of(self._run.model)))
        with self._current_model():
            return self._run.eager.predict(inputs)

    def close(self) -> None:
        pass

    def select(self, purpose: str, batch: object) -> bool:
        """Gives the idle workers graphs for the batch. Returns False if Python has to call the model."""
        return self.graphs.select(purpose, batch, self._run.plan)

    def tensors(self, purpose: str, batch: object) -> list[Tensor] | None:
        tensors = self.graphs.tensors(purpose, batch)
        self._run.free_cores()  # collating or copying a large batch starts this thread's team
        return tensors

    def groups(self, step: int) -> list[Settings]:
        return self._run.updates.groups(step)

    def prepare_evaluation(self, example: object) -> None:
        self.select("evaluate", example)

    def evaluate(self, batch: object, sums: LossSums) -> bool:
        if self.select("evaluate", batch):
            return True
        with self._current_model():
            self._run.eager.evaluate(batch, sums)
        return False

    def change(self) -> str | None:
        return (
            self._run.fallback.reasons.get("train")
            or self.graphs.change()
            or self._run.updates.optimizer.change()
            or self._run.link.changed_constant
        )

    def follow_model(self, trains: bool, converts: bool) -> bool:
        run = self._run
        if saved := self._saved_optimizers:
            self._saved_optimizers = None
            self._step_in_python("the checkpoint's optimizer")
            with run.link.optimizer():
                run.updates.load_python_state(*saved)
        if not converts or (change := self.change() if trains else self.graphs.changes.replaced()) is None:
            return True
        return "train" not in run.fallback.reasons and self._convert_again(change)

    def follow_optimizer(self) -> None:
        if not self._run.updates.in_python and (reason := self._run.updates.optimizer.why_not_native()):
            self._step_in_python(reason)

    def follow_edits(self, checks_evaluation: bool = False) -> None:
        if self._run.link.changed_constant or self._run.link.has_moved_frozen:
            self._run.link.has_moved_frozen = False
            self.graphs.forget_forward_graphs()
        if checks_evaluation:
            self.graphs.drop_changed("evaluate")

    def resume(self, optimizers: list[SavedOptimizer] | None, tensors: Mapping[str, Tensor]) -> None:
        self._saved_optimizers = None if optimizers is None else (optimizers, tensors)

    def has_unsaved_weights(self) -> bool:
        return self._run.link.has_unsaved_weights()

    def state_dict(self, copies_frozen: bool = True) -> dict[str, Tensor]:
        if copies_frozen:
            state = self._run.model.state_dict()
            keys = {uncompiled_name(key): key for key in state}
            for name, tensor in self._run.engine.call(_native.Trainer.state_dict).items():
                state[keys[name]] = tensor.to(state[keys[name]].dtype)
            return state
        state = uncompiled(self._run.model).state_dict()
        training, trained = self.graphs.training, self._read_trained()
        for entry in training.manifest["tensors"]:
            for key in state.keys() & entry["state_names"]:
                if entry["name"] in trained:
                    state[key] = trained[entry["name"]].to(state[key].dtype)
                elif state[key].is_meta:
                    state[key] = training.tensors[entry["name"]]
        return state

    def changed_tensors(self) -> set[str]:
        return {*changing_tensors(self.graphs.training.manifest), *self._run.link.modified_frozen()}

    def export(self, path: str, max_shard_bytes: int) -> None:
        self._run.engine.call(_native.Trainer.export_weights, path, max_shard_bytes, self._run.sources.paths)

    def write_model(self, run_dir: Path, ends_fit: bool = False) -> None:
        self.graphs.write(run_dir, with_prediction=ends_fit)

    def _read_trained(self) -> dict[str, Tensor]:
        names = changing_tensors(self.graphs.training.manifest)
        return self._run.engine.call(_native.Trainer.read_state, names)

    def _current_model(self) -> contextlib.AbstractContextManager[None]:
        """Temporarily gives the module the workers' weights."""
        model = self._run.model
        own = dict(model.named_parameters()) | dict(model.named_buffers())
        names = [name for name, each in own.items() if not isinstance(each, QuantizedTensor)]
        values = self._run.engine.call(_native.Trainer.read_state, names)
        return substituted(model, {name: value.to(own[name]) for name, value in values.items()})

    def _describe(self, graphs: Graphs) -> tuple[RunConfig, Conversion, list[Tensor], dict[str, Tensor]]:
        """Completes the run's settings. Returns the arguments that the workers start with."""
        run, example, optimizer = self._run, graphs.example_tensors(), self._run.updates.optimizer
        run.settings = run.config.complete(
            graphs.training.manifest, len(example[0]) * run.shards, optimizer.train_keys()
        )
        return run.settings, graphs.training, example, {} if run.updates.in_python else optimizer.read_state()

    def _convert_again(self, change: str) -> bool:
        """Returns False if the changed model must fall back. A failure leaves the run as it was."""
        run, said = self._run, f"{change} changed after the model was converted"
        run.link.gather()
        run.link.prepare()
        try:
            graphs = convert_whole(run, self.graphs.example, run.plan)
        except Error as error:
            error.message = f"{said}: {error.message}"
            raise
        if graphs is None:
            return False
        is_same = not run.updates.optimizer.change() and self.graphs.absorb(graphs)
        if run.weights.in_files and not is_same:
            raise invalid(
                f"{said}, and the model is on the meta device; export it, and create another trainer"
            )
        if not is_same or run.link.changed_constant:
            run.warn_once(f"{said}, so it is converted again; pass a value that changes often in the batch")
        if is_same:
            run.link.changed_constant = None
            self.graphs.forget_variants()
            return True
        run.state.flags.update(graphs.changes.flags.items() - self.graphs.changes.flags.items())
        run.link.detach()
        run.updates.optimizer.adopt(graphs.trained)
        run.config.continue_from(run.settings)
        run.listener.summary = ""
        run.engine.replace(*self._describe(graphs))
        self.graphs, self.columns = graphs, graphs.columns
        self.attach()
        return True

    def _step_in_python(self, reason: str) -> None:
        """Replaces the workers' update with the optimizer's own ``step``."""
        run, said = self._run, f"{reason} needs the optimizer's own step()"
        if run.weights.in_files:
            raise Error(f"{said}, which cannot update a model on the meta device", code="unsupported")
        try:
            run.engine.use_own_update()
        except Error as error:
            error.message = f"{said}: {error.message}"
            raise
        run.pinned.restore()
        run.link.step_in_python()
        run.listener.console.note(f"{said}, so the update runs in Python")

    def update(self, gradients: Mapping[str, Tensor], loss: float) -> None:
        """Steps an optimizer in Python on the workers' gradients."""
        run = self._run

        def recompute() -> tuple[float, dict[str, Tensor]]:
            if run.shards > 1:
                raise Error(
                    "an optimizer that evaluates the loss again needs global batches", code="unsupported"
                )
            with run.link.workers():
                tensors = self.tensors("train", run.batches[min(run.batches)])
                assert tensors is not None
                return run.engine.call(_native.Trainer.compute_gradients, tensors)

        with run.link.optimizer():
            run.listener.call_once("update", lambda: run.updates.step_in_python(gradients, loss, recompute))
