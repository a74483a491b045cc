"""A trainer's run: starts the workers, follows the user's changes, and closes."""

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from .. import _native
from .._config import Config, check_replacement, describe_batch_norm
from .._convert.batch import Loss
from .._convert.weights import Weights
from .._errors import Error, invalid, warn
from .._events import Event, Listener
from .._plan import Plan
from .checkpoint import Progress, find_checkpoint
from .engine import Engine
from .graphs import Graphs
from .model_changes import describe_modes, set_flags
from .model_link import ModelLink
from .run_state import RunState
from .updates import Updates

_STALE = "the model gets its trained weights when the trainer closes; live=True keeps it current"
_DISCARDED = (
    "the last steps are lost, because a model on the meta device gets no weights back; "
    "call export_weights() or save_checkpoint() before closing, or pass run_dir"
)


@dataclass(eq=False)
class Run:
    model: torch.nn.Module
    loss: Loss | None
    weights: Weights
    updates: Updates
    config: Config
    engine: Engine
    listener: Listener
    live: bool
    leads: bool

    def __post_init__(self) -> None:
        self.link = ModelLink(self.model, self.engine, self.updates)
        self.state = RunState(self.updates, self.link)
        self.settings: dict[str, Any] = {}  # the complete configuration
        self.batches: dict[int, list[Tensor]] = {}  # not yet trained on, by step
        self.closed = False
        self.saved_steps = self.taken_steps = 0  # at the last checkpoint, and when the user took the weights
        self._checkpoint = find_checkpoint(self.engine.run_dir, self.engine.resume)
        self._position = self._checkpoint.progress if self._checkpoint else Progress()
        self._graphs: Graphs | None = None
        self._plan: Plan | None = None
        self._active = False  # the workers hold the weights
        self._warned: set[str] = set()
        self._pid = os.getpid()
        self.listener.user_text, self.listener.user_tensors = self.state.text, self.state.tensors
        self.listener.on_update = self._update
        self.listener.around_callbacks = lambda kind: self.link.user()
        self.listener.handlers = {"step": self.after_step, "checkpoint": self._after_checkpoint}
        if self.live:
            self.load_checkpoint_weights()

    @property
    def started(self) -> bool:
        return self._graphs is not None

    @property
    def graphs(self) -> Graphs:
        assert self._graphs is not None
        return self._graphs

    @property
    def plan(self) -> Plan:
        if self._plan is None:
            document, step_s, slow_step_s, drawing = self.engine.call("plan")
            self._plan = Plan(document, step_s, drawing, self.listener.summary, slow_step_s)
        return self._plan

    @property
    def position(self) -> Progress:
        if self._active and self.engine.running and not self.engine.is_busy_elsewhere:
            self._position = Progress(*self.engine.native.position())
        return self._position

    def load_checkpoint_weights(self) -> None:
        if self._checkpoint is not None and not self.weights.in_files:
            self._checkpoint.load_weights(self.model)

    def seed(self) -> int:
        if "seed" not in self.config.train:
            saved = self._checkpoint.seed if self._checkpoint else None
            if note := self.config.choose_seed(saved, self.engine.launched):
                self.listener.say(note)
        return int(self.config.train["seed"])

    def start(self, batch: Any) -> None:
        """The first batch converts and plans the model."""
        if self.started:
            return
        self.seed()
        self.listener.say(f"converting {type(self.model).__name__}")
        if note := describe_modes(self.model):
            warn(note)
        if self._checkpoint is not None:
            self.state.flags = self._checkpoint.flags
            set_flags(self.model, self.state.flags)
        self.link.find_held_memory()
        graphs = self._convert(batch)
        self.updates.optimizer.adopt(graphs.trained)
        self.engine.start(*self._describe(graphs))
        self._use(graphs)

    @contextlib.contextmanager
    def workers(self, trains: bool = False, follows: bool = True) -> Iterator[None]:
        """Inside, the workers have the current state, and with ``follows`` the current model."""
        python_state = None if self._active else self._activate()
        with self.link.workers():
            if self.live and not self.link.is_live:
                self.link.make_live()
            if python_state is not None:
                self._step_in_python("the checkpoint's optimizer")
                with self.link.optimizer():
                    self.updates.load_python_state(*python_state)
            if follows and not self.engine.in_call:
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

    def step(self, batch: Any) -> float:
        self.start(batch)
        if not _native.has_flush(self.plan.schedule):
            raise Error(
                f"step() needs a schedule with a flush, and {self.plan.schedule} has none; "
                "call fit(), or use 1f1b",
                code="unsupported",
                key="parallel.schedule",
            )
        for name in self.updates.schedulers.names("epoch", "evaluation"):
            self.warn_once(
                f"step() has no epochs, so it does not advance the lr_scheduler {name}; call its step "
                'yourself, and pass lr_interval="manual"'
            )
        with self.workers(trains=True):
            step = self.position.step
            if self._checkpoint is not None and step == self._checkpoint.progress.step:
                self.listener.say(f"your loop must continue its data and random generators after step {step}")
            self.batches = {step: self.graphs.training_tensors(batch)}
            loss = float(self.engine.call("step", self.batches[step], self.updates.groups(step)))
            self.updates.after_step(step + 1)  # only process 0 has had the event
            if self.listener.has_callbacks("step"):
                self.reject_changes_of_one_process()
        return loss

    def predict(self, inputs: Any) -> Any:
        with self.workers():
            conversion, tensors = self.graphs.for_prediction(inputs)
            return conversion.unflatten(self.engine.call("predict", tensors))

    def save(self) -> None:
        with self.workers():
            self.engine.call("save_checkpoint")
        if not (self.engine.launched and self.engine.in_call):  # all must agree on whether closing saves
            self.saved_steps = self.position.step

    def save_if_changed(self) -> None:
        if self._active and self.engine.running and self.position.step:
            is_edited = self.state.has_unsaved_settings() or self.link.has_unsaved_weights()
            if self.position.step != self.saved_steps or (is_edited and not self.engine.launched):
                with self.link.workers():
                    self.engine.call("save_checkpoint")
                self.saved_steps = self.position.step

    def after_step(self, event: Event) -> None:
        self.link.advanced = True
        self._position = self._position._replace(step=event.step)
        self.batches.pop(event.step - 1, None)
        self.state.note_step()
        self.link.watch_edits(False)
        self.updates.after_step(event.step)

    def change(self) -> str | None:
        """What requires another conversion before the next step."""
        return (
            self.graphs.changes.of_training(self.graphs.training)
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
        if self.link.changed_constant or self.link.has_moved_frozen:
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
            if self._active and self.engine.running:
                if not self.link.write_back(keep_changes=dropped):
                    warn("a trainer was dropped without close(); the model keeps your changes instead")
                if self.engine.run_dir and not dropped:
                    self.save_if_changed()
                if self.weights.in_files and steps not in (self.saved_steps, self.taken_steps):
                    warn(_DISCARDED)
            elif self._active and steps and not self.weights.in_files:
                kept = "the weights that it last received" if self.live else "its initial weights"
                warn(f"the run failed, so the model keeps {kept}")
            elif not (self.live or dropped) and (self.engine.running or not self.started):
                self.load_checkpoint_weights()  # the run had nothing left to do
        finally:
            self.closed = True
            self.link.close()
            self.engine.close()

    def drop(self) -> None:
        """Closes the run of a trainer that is no longer referenced."""
        if os.getpid() == self._pid:  # not in a forked loader worker
            with contextlib.suppress(Error):
                self.close(dropped=True)

    def _convert(self, batch: Any) -> Graphs:
        trained = [name for group in self.updates.optimizer.find_parameters() for name in group]
        balanced = self.config.parallel.get("assignment") == "balanced"
        return Graphs(self.model, self.loss, batch, trained, self.weights, self.engine, balanced)

    def _describe(self, graphs: Graphs) -> tuple[Any, ...]:
        """The arguments that the workers start with."""
        example, optimizer = graphs.training_tensors(graphs.example), self.updates.optimizer
        self.settings = self.config.complete(
            graphs.training.manifest, len(example[0]), optimizer.train_keys()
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

    def _activate(self) -> tuple[list[dict[str, Any]], dict[str, Tensor]] | None:
        """Gives the workers their weights, or those of ``resume``. Returns a Python optimizer's state."""
        self.saved_steps = int(self.engine.call("steps_done"))
        self._active = True
        self.link.advanced = self.saved_steps > 0 or "init_weights" in self.config.train
        text, tensors = self.engine.native.take_user_state()
        try:
            differences, optimizers = self.state.load(text, tensors, self.position)
            if self.saved_steps:
                self.updates.check_classes(optimizers)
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
            self.listener.say(f"the script's settings replace the checkpoint's: {', '.join(differences)}")
        if not (self.live or self.weights.in_files or optimizers or self.updates.optimizer.why_not_native()):
            self.listener.say(_STALE)
        return None if optimizers is None else (optimizers, tensors)

    def _follow(self, change: str | None) -> None:
        """Converts the model again. A failure to do so leaves the run as it was."""
        if change is None:
            return
        said = f"{change} changed after the model was converted"
        self.link.write_back()
        try:
            graphs = self._convert(self.graphs.example)
            check_replacement(graphs.training, self.plan)
        except Error as error:
            error.message = f"{said}: {error.message}"
            raise
        is_same = not self.updates.optimizer.change() and self.graphs.absorb(graphs)
        if self.weights.in_files and not is_same:
            raise invalid(
                f"{said}, and the model is on the meta device; export it, and create another trainer"
            )
        if not is_same or self.link.changed_constant:
            self.warn_once(f"{said}, so it is converted again; pass a value that changes often in the batch")
        if is_same:
            self.link.changed_constant = None
            self.graphs.forget_forward_graphs()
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
            self.engine.call("use_own_update", True)
        except Error as error:
            error.message = f"{said}: {error.message}"
            raise
        self.live = True
        self.link.make_live()
        self.updates.in_python = True
        self.listener.say(f"{said}, so the update runs in Python and the model stays current")

    def _update(self, gradients: Mapping[str, Tensor], loss: float) -> None:
        def recompute() -> Any:
            with self.link.workers():
                return self.engine.call("compute_gradients", self.batches[min(self.batches)])

        with self.link.optimizer():
            self.updates.step_in_python(gradients, loss, recompute)

    def _after_checkpoint(self, event: Event) -> None:
        self.link.watch_edits(True)
        if self.listener.run_dir is not None:
            self.graphs.write(self.listener.run_dir)
