"""A trainer's run: starts the workers, follows the user's changes, and closes."""

import contextlib
import math
import os
import textwrap
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from .. import _native
from .._config import Config, check_replacement, describe_batch_norm
from .._convert.module.batch import Loss, copy_batch
from .._convert.module.state import substituted
from .._convert.weights.weights import Weights
from .._devices import device_of, moved
from .._errors import Error, invalid, warn
from .._events import Event, Listener
from .._formats import RunConfig
from .._openmp import end_own_team
from .._parallel.report import Explanation
from .._plan import Plan
from .agreement import FAILURE, agree_on_call
from .backends.attached_model import AttachedModel, StepResult
from .backends.eager_model import EagerModel
from .backends.fallback import Fallback
from .backends.graphs import Graphs
from .backends.model_changes import describe_modes, read_flags, set_flags
from .backends.placeholder import placeholder_batch, placeholder_manifest, placeholder_settings
from .data.columns import Columns
from .explanation import explain_run
from .export import current_state, export
from .recovery.recovery import Recovery
from .recovery.replay import ReplayingEngine
from .single_steps import SingleSteps
from .state.checkpoint import Checkpoint, Progress, find_checkpoint
from .state.model_link import ModelLink
from .state.pinned_weights import PinnedWeights
from .state.run_state import RunState
from .state.sources import Sources
from .state.updates import SavedOptimizer, Updates

_STALE = "the model gets its trained weights when the trainer closes; live=True keeps it current"
_DISCARDED = (
    "the last steps are lost, because a model on the meta device gets no weights back; "
    "call export_weights() or save_checkpoint() before closing, or pass run_dir"
)
_runs: "weakref.WeakValueDictionary[int, Run]" = weakref.WeakValueDictionary()  # by the id of the model
_open_runs: "weakref.WeakSet[Run]" = weakref.WeakSet()
_LONG_STEP_S = 0.02
_FAILURE_WAIT_S = 10  # for the other processes to reach their next call


def run_of(model: object) -> "Run | None":
    return _runs.get(id(model))


@dataclass(eq=False)
class Run:
    """Once started it has ``graphs``, or ``attached`` from the first batch that does not convert whole."""

    model: torch.nn.Module
    loss: Loss | None
    weights: Weights
    updates: Updates
    config: Config
    engine: ReplayingEngine
    listener: Listener
    live: bool
    leads: bool
    forbids_fallback: bool

    def __post_init__(self) -> None:
        for earlier in list(_open_runs):
            earlier._hand_over(self)
        _runs[id(self.model)] = self
        self.eager = EagerModel(self.model, self.loss)
        self.fallback = Fallback(
            self.eager, self.config, self.engine.processes, self.engine.launched, self.forbids_fallback
        )
        self.attached: AttachedModel | None = None
        self.link = ModelLink(self.model, self.engine, self.updates)
        self.state = RunState(self.updates, self.link, self.listener.callbacks)
        self.recovery = Recovery(self)
        self.sources = Sources(self.model, self.weights, self.config.train)
        self.settings: RunConfig = {}  # the complete configuration
        self.batches: dict[int, Any] = {}  # not yet trained on, by step
        self.shards = 1  # of each training batch; the user has passed this process one of them
        self.closed = self.has_noted_single_reader = False
        self.saved_steps = self.taken_steps = 0  # at the last checkpoint, and when the user took the weights
        self._checkpoint = find_checkpoint(self.engine.run_dir, self.engine.resume)
        self._position = self._checkpoint.progress if self._checkpoint else Progress()
        self._first_step = self._position.step
        self.single_steps = SingleSteps(self, self._first_step if self._checkpoint else None)
        self._flags: dict[str, bool] = {}  # of an attached model, at the last checkpoint
        self._graphs: Graphs | None = None
        self._plan: Plan | None = None
        self._active = False  # the workers hold the weights
        self._handed_over_at: int | None = None  # the step at which the model got its last weights
        self._warned: set[str] = set()
        self._pinned = PinnedWeights()
        self._pid = os.getpid()
        self.listener.user_text, self.listener.user_tensors = self.state.text, self.state.tensors
        self.listener.on_update = self._update
        self.listener.around_callbacks = lambda kind: self.link.user()
        self.listener.handlers = {"step": self.after_step, "state_taken": self._after_checkpoint}
        if self.live:
            self.load_checkpoint_weights()
        _open_runs.add(self)

    @property
    def started(self) -> bool:
        return self._graphs is not None or self.attached is not None

    @property
    def columns(self) -> Columns:
        return (self._graphs or self.eager).columns

    @property
    def graphs(self) -> Graphs:
        assert self._graphs is not None
        return self._graphs

    @property
    def plan(self) -> Plan:
        if self._plan is None:
            document, step_s, slow_step_s, drawing = self.engine.call(_native.Trainer.plan)
            self._plan = Plan(document, step_s, drawing, self.listener.summary, slow_step_s)
        return self._plan

    @property
    def position(self) -> Progress:
        if self._active and self.engine.running and not self.engine.is_busy_elsewhere:
            self._position = Progress(*self.engine.native.position())
        return self._position

    @property
    def unused_checkpoint(self) -> Checkpoint | None:
        """The one that the run has resumed, until the next step."""
        return self._checkpoint if self.position.step == self._first_step else None

    def forget_plan(self) -> None:
        self._plan = None

    def load_checkpoint_weights(self) -> None:
        if self._checkpoint is not None and not self.weights.in_files:
            self._checkpoint.load_weights(self.model)

    def seed(self) -> int:
        if "seed" not in self.config.train:
            saved = self._checkpoint.seed if self._checkpoint else None
            if note := self.config.choose_seed(saved, self.engine.launched):
                self.listener.console.note(note)
        return int(self.config.train["seed"])

    def start(self, batch: Any) -> None:
        """The first batch converts and plans the model."""
        if self.started:
            return
        self.seed()
        self.listener.console.say(f"converting {type(self.model).__name__}")
        if note := describe_modes(self.model):
            warn(note)
        if self._checkpoint is not None:
            self.state.flags = self._checkpoint.flags
            set_flags(self.model, self.state.flags)
        self.link.prepare()
        if self._checkpoint is not None and self._checkpoint.fallback:
            self.fallback.accept("train", Error(self._checkpoint.fallback, code="unsupported"))
            self.eager.initialize(batch)
        elif graphs := self._convert(batch):
            self.updates.optimizer.adopt(graphs.trained)
            if not (self.live or self.updates.optimizer.why_not_native()):
                self._pinned.move(self.model)
            self.engine.start(*self._describe(graphs))
            self._use(graphs)
            return
        self._attach(self._checkpoint.batch if self._checkpoint else self.eager.samples(batch))

    def plan_for(self, batch: Any) -> Plan:
        self.start(batch)
        if self.attached is None:
            return self.plan
        step_s = self.attached.measure(batch, self.position.step)
        main = self.attached.report.main_plan()
        return Plan(main.document if main else self.plan._document, step_s, "", str(self.explanation()))

    def explanation(self) -> Explanation:
        steps = self.position.step - self._first_step
        return explain_run(type(self.model).__name__, self._plan, steps, self.fallback, self.attached)

    def write_explanation(self) -> None:
        """For the report."""
        if self.fallback.reasons and self.listener.run_dir is not None:
            rows = str(self.explanation()).splitlines()
            text = "".join(textwrap.fill(row, 120, subsequent_indent=11 * " ") + "\n" for row in rows)
            try:
                (self.listener.run_dir / "explanation.txt").write_text(text, "utf-8")
            except OSError as error:
                self.warn_once(f"the report will not show what ran in Python: {error}")

    def select(self, purpose: str, batch: Any) -> bool:
        """Gives the idle workers graphs for the batch. Returns False if Python has to call the model."""
        return self.attached is None and self.graphs.select(purpose, batch, self.plan)

    def tensors(self, purpose: str, batch: Any) -> list[Tensor] | None:
        """What the native trainer gets of the batch; None if it needs ``select``."""
        if self.attached is not None:
            return placeholder_batch() if purpose == "train" else None
        tensors = self.graphs.tensors(purpose, batch)
        self._free_cores()  # collating or copying a large batch starts this thread's team
        return tensors

    def training_tensors(self, batch: Any) -> list[Tensor]:
        """Outside ``fit``: converts or attaches the model as the batch requires."""
        if self.engine.launched or (tensors := self.tensors("train", batch)) is None:
            if not self.select("train", batch):
                self._continue_attached()
            tensors = self.tensors("train", batch)
        assert tensors is not None
        return tensors

    def groups(self, step: int) -> list[dict[str, float]]:
        """The settings of the workers' optimizer."""
        return self.updates.groups(step) if self.attached is None else []

    def current_model(self) -> contextlib.AbstractContextManager[None]:
        """Inside, the module has the workers' weights."""
        if self.attached is not None:
            return contextlib.nullcontext()
        own = dict(self.model.named_parameters()) | dict(self.model.named_buffers())
        values = self.engine.call(_native.Trainer.read_state, list(own))
        return substituted(self.model, {name: value.to(own[name]) for name, value in values.items()})

    def export(self, path: str, max_shard_bytes: int) -> None:
        if self.attached is not None:
            self.attached.weights.export(path, max_shard_bytes, self.sources.paths)
        else:
            self.engine.call(_native.Trainer.export_weights, path, max_shard_bytes, self.sources.paths)

    @contextlib.contextmanager
    def workers(self, trains: bool = False, follows: bool = True) -> Iterator[None]:
        """Inside, the workers have the current state, and with ``follows`` the current model."""
        python_state = None if self._active else self._activate()
        with self.link.workers():
            if self.live and not self.link.is_live and self.attached is None:
                self.link.make_live()
            if python_state is not None:
                self._step_in_python("the checkpoint's optimizer")
                with self.link.optimizer():
                    self.updates.load_python_state(*python_state)
            if follows and not self.engine.in_call and self.attached is None:
                self._follow(self.change() if trains else self.graphs.changes.replaced())
            self.follow_frozen()
            if trains:
                self.follow_optimizer()
            try:
                yield
            finally:
                self.link.advanced |= trains

    @contextlib.contextmanager
    def handling(self, **handlers: Callable[[Event], bool | None]) -> Iterator[None]:
        before = self.listener.handlers
        self.listener.handlers = before | handlers
        try:
            yield
        finally:
            self.listener.handlers = before

    def agree_on(self, method: str) -> None:
        """Before a call in which every process of a launcher takes part."""
        if self.engine.launched and self._active and self.engine.running and not self.engine.in_call:
            agree_on_call(self.engine, method, self.leads, self._serve)

    def fail_between_calls(self, message: str) -> None:
        """Ends a launcher's run. If the other processes answer in time, all keep their steps."""
        deadline = threading.Timer(_FAILURE_WAIT_S, self.engine.abort, [message])
        try:
            if self._active and self.engine.running:
                deadline.start()
                self.agree_on(FAILURE)
                deadline.cancel()
                self._serve(FAILURE)
        finally:
            deadline.cancel()
            self.engine.abort(message)

    def _serve(self, method: str) -> None:
        """Does this process's part of a call that only other processes have made."""
        if method == FAILURE:
            self.link.write_back()
            if self.engine.run_dir:
                self.save_if_changed()
            self._handed_over_at = self.position.step
            self.engine.call(
                _native.Trainer.all_reduce_max, 0.0
            )  # the run is aborted only when all have their weights
        elif method == "save_checkpoint":
            self.save()
        elif method == "state_dict":
            current_state(self)
        else:
            with contextlib.suppress(Error):  # process 0 raises it
                export(self, Path(), 1)

    def predict(self, inputs: Any) -> Any:
        with self.workers():
            inputs = copy_batch(inputs)
            if self.select("predict", inputs) and (tensors := self.tensors("predict", inputs)) is not None:
                outputs = self.engine.call(_native.Trainer.predict, tensors)
                return self.graphs.current("predict").unflatten(moved(outputs, device_of(self.model)))
            with self.current_model():
                return self.eager.predict(inputs)

    def save(self) -> None:
        with self.workers():
            self.engine.call(_native.Trainer.save_checkpoint)
        if not (self.engine.launched and self.engine.in_call):  # all must agree on whether closing saves
            self.saved_steps = self.position.step

    def save_if_changed(self) -> None:
        if self._active and self.engine.running and self.position.step:
            is_edited = self.state.has_unsaved_settings() or self.link.has_unsaved_weights()
            is_edited |= self.attached is not None and self.attached.weights.take_edits()
            if self.position.step != self.saved_steps or (is_edited and not self.engine.launched):
                with self.link.workers():
                    self.engine.call(_native.Trainer.save_checkpoint)
                self.saved_steps = self.position.step

    def after_step(self, event: Event) -> None:
        self.link.advanced = True
        self._position = self._position._replace(step=event.step)
        self.batches.pop(event.step - 1, None)
        self.state.note_step()
        self.link.watch_edits(False)
        self.updates.after_step(event.step)
        self._free_cores()

    def _free_cores(self) -> None:
        if self._plan is not None and self._plan.step_s > _LONG_STEP_S:
            end_own_team()

    def change(self) -> str | None:
        """What requires another conversion before the next step."""
        if self.attached is not None:
            return None
        return (
            self.fallback.reasons.get("train")
            or self.graphs.change()
            or self.updates.optimizer.change()
            or self.link.changed_constant
        )

    def reject_changes_of_one_process(self) -> None:
        """After callbacks. Under a launcher, the other processes would not convert their models again."""
        if self.engine.launched:
            option = None if self.updates.in_python else self.updates.optimizer.why_not_native()
            if change := self.change() or option:
                raise invalid(
                    f"{change} changed in a callback, which runs only in process 0; change it in every "
                    "process, between calls of the trainer"
                )

    def follow_frozen(self) -> None:
        if self.attached is not None:
            if self.engine.in_call and self.attached.weights.take_edits():
                self.engine.call(_native.Trainer.load_state, {})  # fit then saves this step again
        elif self.link.changed_constant or self.link.has_moved_frozen:
            self.link.has_moved_frozen = False
            self.graphs.forget_forward_graphs()

    def follow_optimizer(self) -> None:
        if not self.updates.in_python and (reason := self.updates.optimizer.why_not_native()):
            self._step_in_python(reason)

    def warn_once(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            warn(message)

    def close(self, dropped: bool = False) -> None:
        if self.closed:
            return
        try:
            steps = self.position.step
            self.agree_on("close")
            if steps == self._handed_over_at:
                pass  # the model may have newer weights
            elif self._active and self.engine.running:
                if not self.link.write_back(closing=True, keep_changes=dropped):
                    warn("a trainer was dropped without close(); the model keeps your changes instead")
                if self.engine.run_dir and not dropped:
                    self.save_if_changed()
                if self.link.has_trained_meta_tensors and steps not in (self.saved_steps, self.taken_steps):
                    warn(_DISCARDED)
            elif self._active and steps and not self.weights.in_files:
                kept = "the weights that it last received" if self.live else "its initial weights"
                warn(f"the run failed, so the model keeps {kept}")
            elif not (self.live or dropped) and (self.engine.running or not self.started):
                self.load_checkpoint_weights()  # the run had nothing left to do
        finally:
            self.closed = True
            _open_runs.discard(self)
            self.link.close()
            if self.attached is not None:
                self.attached.close()
            self.engine.close()
            self._pinned.restore()

    def drop(self) -> None:
        """Closes the run of a trainer that is no longer referenced."""
        if os.getpid() == self._pid:  # not in a forked loader worker
            with contextlib.suppress(Error):
                self.close(dropped=True)

    def _hand_over(self, later: "Run") -> None:
        """Gives the model this run's weights, if a new trainer is about to start from it.

        An exception that a notebook keeps refers to the trainer, which is then not dropped in time.
        """
        if not (self._active and self.engine.running) or self.engine.in_call or os.getpid() != self._pid:
            return
        if set(map(id, self.model.parameters())).isdisjoint(map(id, later.model.parameters())):
            return
        if self.position.step != self._handed_over_at and self.link.hand_over() and self.engine.run_dir:
            self.save_if_changed()
        self._handed_over_at = self.position.step
        folders = [os.path.realpath(each.engine.run_dir) for each in (self, later) if each.engine.run_dir]
        if len(set(folders)) < len(folders):  # this run has locked it
            self.close()

    def _convert(self, batch: Any) -> Graphs | None:
        """None if Python has to call the model."""
        trained = [name for group in self.updates.optimizer.find_parameters() for name in group]
        balanced = self.config.parallel.get("assignment") == "balanced"
        with self.fallback.on_failure("train", batch):
            graphs = Graphs(self.eager, batch, trained, self.weights, self.engine, self.fallback, balanced)
            if self.started:
                check_replacement(graphs.training, self.plan)
            self.fallback.check_division(graphs.training.manifest["whole_batch"])
            return graphs
        return None

    def _attach(self, samples: int) -> AttachedModel:
        """From here on the native trainer runs only the loop, and Python makes the steps."""
        listener, train = self.listener, self.config.train
        self.attached = AttachedModel(
            self.eager, self.updates, self.fallback.layout(), train, listener.verbose
        )
        self.fallback.hand_over(self.attached.attachment.dispatcher)
        self._graphs = self._plan = None
        self.updates.in_python = True
        self.state.fallback, self._flags = self.fallback.reasons["train"], read_flags(self.model)
        listener.on_external_step, listener.external_state = self._step_attached, self._attached_state
        listener.summary = listener.brief = "the optimizer steps in Python, so the model stays current"
        self.settings = placeholder_settings(self.model, train, samples, self.updates.optimizer.train_keys())
        with self.handling(detail=lambda event: True, brief=lambda event: True):  # of the placeholder
            self.engine.start_external(
                self.settings, placeholder_manifest(self.model, {}), placeholder_batch()
            )
            _ = self.plan
        self._pinned.restore()
        if self._active:
            self.live = True
        return self.attached

    def _continue_attached(self) -> None:
        """Takes the weights and the optimizer's state from the workers."""
        self.link.write_back()
        optimizer = self.updates.optimizer
        names = [
            each["name"] for each in self.graphs.training.manifest["tensors"] if each["kind"] != "constant"
        ]
        values = self.engine.call(_native.Trainer.read_state, names) | self.link.modified_frozen()
        if not self.updates.in_python:
            optimizer.count_steps(self.position.step)
        self.link.detach()
        self.link.watch_edits(False)
        self.state.flags.update(read_flags(self.model).items() - self.graphs.changes.flags.items())
        self._attach(self.settings["train"]["batch"]).weights.continue_from(values)

    def _step_attached(self, lr_scale: float) -> StepResult:
        assert self.attached is not None
        step = min(self.batches)
        result = self.attached.step(self.batches[step], step, lr_scale)
        if math.isnan(result.loss) and not result.skipped:
            self.warn_once("a loss is NaN and training goes on, as for a batch whose targets are all ignored")
        return result

    def _attached_state(self) -> dict[str, Tensor]:
        assert self.attached is not None
        with self.eager.training_modes():
            before, self._flags = self._flags, read_flags(self.model)
        self.state.flags.update(self._flags.items() - before.items())
        for name in self.attached.unsaved_changes()[:1]:
            self.warn_once(f"{name} changes, but a resumed run starts it anew; make it a buffer of the model")
        return self.attached.weights.for_checkpoint()

    def _describe(self, graphs: Graphs) -> tuple[Any, ...]:
        """The arguments that the workers start with."""
        example, optimizer = graphs.example_tensors(), self.updates.optimizer
        self.settings = self.config.complete(
            graphs.training.manifest, len(example[0]) * self.shards, optimizer.train_keys()
        )
        return (
            self.settings,
            graphs.training,
            example,
            {} if self.updates.in_python else optimizer.read_state(),
        )

    def _use(self, graphs: Graphs) -> None:
        self._graphs, self._plan = graphs, None
        if note := describe_batch_norm(graphs.training, self.plan):
            self.warn_once(note)
        self.link.attach(graphs.training)

    def _activate(self) -> tuple[list[SavedOptimizer], dict[str, Tensor]] | None:
        """Gives the workers their weights, or those of ``resume``. Returns a Python optimizer's state."""
        self.saved_steps = self.engine.call(_native.Trainer.steps_done)
        self._active = True
        self.link.advanced = self.saved_steps > 0 or "init_weights" in self.config.train
        text, tensors = self.engine.native.take_user_state()
        try:
            differences, optimizers = self.state.load(text, tensors, self.position)
            if self.saved_steps:
                self.updates.check_classes(optimizers)
            if self.attached is not None:
                if self._checkpoint is not None:
                    self.attached.resume(self._checkpoint, optimizers, tensors)
                elif self.saved_steps:
                    raise Error("the checkpoint's manifest is damaged", code="bad-file")
                self.live, optimizers = True, None
        except Error as error:
            self._active = False
            self.engine.abort(error.message)
            raise
        if text and not differences and self.updates.has_unknown_scheduler():
            warn(
                "the checkpoint restored the learning rate but not your scheduler; unless the script repeats "
                'its steps, pass it as lr_scheduler, with lr_interval="manual"'
            )
        if differences:
            self.listener.console.note(
                f"the script's settings replace the checkpoint's: {', '.join(differences)}"
            )
        is_current = self.live or self.link.writes_after_calls or self.updates.optimizer.why_not_native()
        if not (is_current or self.weights.in_files or optimizers):
            self.listener.console.note(_STALE)
        return None if optimizers is None else (optimizers, tensors)

    def _follow(self, change: str | None) -> None:
        """Converts the model again. A failure to do so leaves the run as it was."""
        if change is None:
            return
        if "train" in self.fallback.reasons:
            self._continue_attached()
            return
        said = f"{change} changed after the model was converted"
        self.link.write_back()
        try:
            graphs = self._convert(self.graphs.example)
        except Error as error:
            error.message = f"{said}: {error.message}"
            raise
        if graphs is None:
            self._continue_attached()
            return
        is_same = not self.updates.optimizer.change() and self.graphs.absorb(graphs)
        if self.weights.in_files and not is_same:
            raise invalid(
                f"{said}, and the model is on the meta device; export it, and create another trainer"
            )
        if not is_same or self.link.changed_constant:
            self.warn_once(f"{said}, so it is converted again; pass a value that changes often in the batch")
        if is_same:
            self.link.changed_constant = None
            self.graphs.forget_variants()
            return
        self.state.flags.update(graphs.changes.flags.items() - self.graphs.changes.flags.items())
        self.link.detach()
        self.updates.optimizer.adopt(graphs.trained)
        self.config.continue_from(self.settings)
        self.listener.summary = ""
        self.engine.replace(*self._describe(graphs))
        self._use(graphs)
        if self.live:
            self.link.make_live()

    def _step_in_python(self, reason: str) -> None:
        said = f"{reason} needs the optimizer's own step()"
        if self.weights.in_files:
            raise Error(f"{said}, which cannot update a model on the meta device", code="unsupported")
        try:
            self.engine.use_own_update()
        except Error as error:
            error.message = f"{said}: {error.message}"
            raise
        self._pinned.restore()
        self.live = True
        self.link.make_live()
        self.updates.in_python = True
        self.listener.console.note(f"{said}, so the update runs in Python and the model stays current")

    def _update(self, gradients: Mapping[str, Tensor], loss: float) -> None:
        def recompute() -> Any:
            if self.shards > 1:
                raise Error(
                    "an optimizer that evaluates the loss again needs global batches", code="unsupported"
                )
            with self.link.workers():
                tensors = self.tensors("train", self.batches[min(self.batches)])
                assert tensors is not None
                return self.engine.call(_native.Trainer.compute_gradients, tensors)

        with self.link.optimizer():
            self.listener.call_once("update", lambda: self.updates.step_in_python(gradients, loss, recompute))

    def _after_checkpoint(self, event: Event) -> None:
        self.link.watch_edits(True)
        if self.listener.run_dir is not None:
            (self.graphs if self.attached is None else self.attached.weights).write(self.listener.run_dir)
            self.sources.write(self.listener.run_dir)
            self.write_explanation()
