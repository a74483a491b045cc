"""A trainer's run: chooses its backend, and hands it the user's current state around each call."""

import contextlib
import os
import textwrap
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path

from torch import Tensor

from .. import _native
from .._convert import Conversion
from .._convert.module.batch import copy_batch
from .._convert.module.state import named_tensors
from .._convert.weights.weights import InitialWeights
from .._errors import Error, invalid, warn
from .._parallel.reporting.report import Explanation
from .._reports.events import Event
from .backends.attached import AttachedBackend
from .backends.backend import Backend, RunContext
from .backends.converted import ConvertedBackend, convert_whole
from .backends.explanation import explain_plan, with_fallbacks
from .backends.model_changes import describe_modes, set_flags
from .state.checkpoint import Checkpoint, Progress
from .state.constants import copy_weight
from .state.writes import checksum

_runs: "weakref.WeakValueDictionary[int, Run]" = weakref.WeakValueDictionary()  # by the id of the model
open_runs: "weakref.WeakSet[Run]" = weakref.WeakSet()


def run_of(model: object) -> "Run | None":
    return _runs.get(id(model))


def _folder_of(checkpoint: Checkpoint | None) -> Path | None:
    return checkpoint.folder.resolve() if checkpoint and checkpoint.folder else None


class Run(RunContext):
    """The first batch chooses the backend. A converted model may fall back later, but never returns."""

    def __post_init__(self) -> None:
        super().__post_init__()
        _runs[id(self.model)] = self
        self.closed = self.has_noted_single_reader = False
        self.saved_steps = self.taken_steps = 0  # at the last checkpoint, and when the user took the weights
        self.handed_over_at: int | None = None  # the step at which the model got its last weights
        self.pid = os.getpid()
        self._backend: Backend | None = None
        self._as_loaded: dict[str, int] = {}  # checksums of the checkpoint's weights, until the first batch
        self._early_edits: set[str] = set()  # those of them that the script has changed until then
        self.state.record_constants = lambda: self.constants.record(self.backend.changed_tensors())
        self.listener.user_text, self.listener.user_tensors = self.state.text, self.state.tensors
        self.listener.on_update = lambda gradients, loss: self.converted.update(gradients, loss)
        self.listener.around_callbacks = lambda kind: self.link.user()
        self.listener.around_notes = self.link.guarded
        self.listener.handlers = {"step": self.after_step, "state_taken": self._after_checkpoint}
        self.load_checkpoint_weights()
        open_runs.add(self)

    @property
    def started(self) -> bool:
        return self._backend is not None

    @property
    def backend(self) -> Backend:
        assert self._backend is not None
        return self._backend

    @property
    def converted(self) -> ConvertedBackend:
        """The backend, for code that only a whole conversion reaches, as under a launcher."""
        assert isinstance(self._backend, ConvertedBackend)
        return self._backend

    @property
    def unused_checkpoint(self) -> Checkpoint | None:
        """The checkpoint that the run has resumed, until its next step."""
        return None if self.steps else self.checkpoint

    def load_checkpoint_weights(self) -> None:
        if self.checkpoint is not None and self.checkpoint.folder and not self.weights.in_files:
            names = self.checkpoint.load_weights(self.model)
            if not self.started:
                tensors = named_tensors(self.model)
                self._as_loaded = {name: checksum(tensors[name]) for name in names}

    def undo_early_edits(self) -> None:
        """Before ``fit``: a restarted script repeats the edits that precede it, which the checkpoint has."""
        if self._early_edits and self.unused_checkpoint:
            self.listener.console.note(f"the checkpoint replaces your change to {min(self._early_edits)}")
            if self.was_activated:
                self.load_checkpoint_weights()
        self._early_edits = set()

    def close_unused(self) -> None:
        """Gives the model the checkpoint's weights, from process 0 if this host lacks them."""
        self.resume.check_close()
        if not self.weights.in_files:
            self.resume.share_weights(self.model)

    def meet(self) -> None:
        """Joins a launcher's other processes and agrees on the checkpoint, unless that has been done."""
        if not self.resume.is_agreed:
            self._follow_checkpoint(self.resume.agree)

    def _follow_checkpoint(self, find: Callable[[], None]) -> None:
        """Calls ``find``, and continues from the checkpoint that it has chosen."""
        own = self.checkpoint
        find()
        self._position = self.resume.progress
        if _folder_of(own) != _folder_of(self.checkpoint):
            self.load_checkpoint_weights()

    def agreed_position(self) -> Progress:
        """Returns the position for the script, which must be the same in all processes of a launcher."""
        is_open = not self.closed and os.getpid() == self.pid  # not in a forked loader worker
        if is_open and not self.resume.is_agreed:
            self._follow_checkpoint(self.resume.look_up)
        return self.position

    def load_resumed_weights(self) -> None:
        """Raises unless the model has the checkpoint's weights. One process may do that alone."""
        if self.weights.in_files:
            return
        if self.resume.is_agreed or not self.resume.is_named:
            self.agreed_position()
            is_missing = self.checkpoint is not None and self.checkpoint.folder is None
        else:
            is_missing = self.checkpoint is None
        if is_missing:
            raise invalid(
                "the checkpoint is on another host, or missing; call plan(batch) in every process first"
            )

    def seed(self) -> int:
        if "seed" not in self.config.train:
            saved = self.checkpoint.seed if self.checkpoint else None
            if note := self.config.choose_seed(saved, self.engine.launched):
                self.listener.console.note(note)
        return int(self.config.train["seed"])

    def start(
        self, batch: object, reading: Callable[[], AbstractContextManager[None]] = contextlib.nullcontext
    ) -> None:
        """Converts and plans the model, if this is the first batch. The model reads it inside ``reading``."""
        if self.started:
            return
        self.seed()
        self.listener.console.say(f"converting {type(self.model).__name__}")
        if note := describe_modes(self.model):
            warn(note)
        if self.checkpoint is not None:
            self.state.flags = self.checkpoint.flags
            set_flags(self.model, self.state.flags)
        self._early_edits = {
            name
            for name, tensor in (named_tensors(self.model) if self._as_loaded else {}).items()
            if name in self._as_loaded and checksum(tensor) != self._as_loaded[name]
        }
        self.link.prepare()
        graphs = None
        with reading():
            if self.checkpoint is not None and self.checkpoint.fallback:
                self.fallback.accept("train", Error(self.checkpoint.fallback, code="unsupported"))
                self.eager.initialize(batch)
            else:
                graphs = convert_whole(self, batch)
        if graphs is None:
            self._attach(self.checkpoint.batch if self.checkpoint else self.eager.samples(batch))
            return
        self._compare_weight_files(graphs.training)
        self._backend = converted = ConvertedBackend(self, graphs)
        converted.attach()

    def explanation(self) -> Explanation:
        parts = self.backend.explain() if self.started else explain_plan(type(self.model).__name__, None, 0)
        source = replace(parts._source, title=type(self.model).__name__, run_dir=self.listener.run_dir)
        return with_fallbacks(replace(parts, _source=source), self.steps, self.fallback)

    def write_explanation(self) -> None:
        """Writes what ran in Python into the run folder, for the report."""
        if self.fallback.reasons and self.listener.run_dir is not None:
            rows = str(self.explanation()).splitlines()
            text = "".join(textwrap.fill(row, 120, subsequent_indent=11 * " ") + "\n" for row in rows)
            try:
                (self.listener.run_dir / "explanation.txt").write_text(text, "utf-8")
            except OSError as error:
                self.warn_once(f"the report will not show what ran in Python: {error}")

    def training_tensors(self, batch: object) -> list[Tensor]:
        """Returns the tensors for a step outside ``fit``. Converts or falls back as the batch requires."""
        if self.engine.launched or (tensors := self.backend.tensors("train", batch)) is None:
            if not self.converted.select("train", batch):
                self._fall_back()
            tensors = self.backend.tensors("train", batch)
        assert tensors is not None
        return tensors

    @contextlib.contextmanager
    def workers(self, trains: bool = False, follows: bool = True) -> Iterator[None]:
        """Gives the backend the user's current state, and with ``follows`` the current model."""
        if not self.was_activated:
            self._activate()
        with self.link.workers():
            if not self.backend.follow_model(trains, converts=follows and not self.engine.in_call):
                self._fall_back()
            self.backend.follow_edits()
            if trains:
                self.backend.follow_optimizer()
            try:
                yield
            finally:
                self.link.advanced |= trains

    def predict(self, inputs: object) -> object:
        with self.workers():
            return self.backend.predict(copy_batch(inputs))

    def gather(self, optimizer: bool) -> str:
        """Makes the weights current, and perhaps the optimizer. If memory is lacking, it returns why not."""
        with self.workers(follows=False):
            if not (lack := self.link.lack_of_memory(optimizer)):
                self.link.gather(optimizer)
        return lack

    def save(self) -> None:
        with self.workers():
            self.engine.call(_native.Trainer.save_checkpoint)
        if not (self.engine.launched and self.engine.in_call):  # all must agree on whether closing saves
            self.saved_steps = self.position.step

    def save_if_changed(self) -> None:
        if self.is_active and self.position.step:
            if not self.engine.launched:
                with self.link.workers():  # which takes the user's edits
                    pass
            is_edited = self.backend.has_unsaved_weights() or self.state.has_unsaved_settings()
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
        self.free_cores()

    def reject_changes_of_one_process(self) -> None:
        """Raises if a callback under a launcher has made a change that the other processes would miss."""
        if self.engine.launched:
            option = None if self.updates.in_python else self.updates.optimizer.why_not_native()
            if change := self.backend.change() or option:
                raise invalid(
                    f"{change} changed in a callback, which runs only in process 0; change it in every "
                    "process, between calls of the trainer"
                )

    def _compare_weight_files(self, training: Conversion) -> None:
        """Raises unless a launcher's processes have read the same values from their weight files."""
        if self.engine.world is None:
            return
        is_initial = isinstance(self.weights, InitialWeights)
        self.resume.check_start(
            "train.init_weights" if is_initial else "weights" if self.weights.in_files else ""
        )
        if isinstance(self.weights, InitialWeights) and self.checkpoint is None:
            state = self.model.state_dict()
            self.engine.world.check_weights({key: state[key] for key in self.weights.loaded_keys})
        elif self.weights.in_files:
            on_meta = {name for name, tensor in named_tensors(self.model).items() if tensor.is_meta}
            stored = {each["name"] for each in training.manifest["tensors"] if each["state_names"]}
            self.engine.world.check_weights({name: training.tensors[name] for name in on_meta & stored})

    def _attach(self, samples: int) -> AttachedBackend:
        self._backend = attached = AttachedBackend(self)
        attached.start(samples)
        return attached

    def _fall_back(self) -> None:
        changed = self.converted.detach()
        self._attach(self.settings["train"]["batch"]).weights.continue_from(changed)

    def _activate(self) -> None:
        """Gives the backend its initial state, or that of the checkpoint."""
        own = named_tensors(self.model) if self._early_edits else {}
        edits = [(each, each.detach().clone()) for name, each in own.items() if name in self._early_edits]
        self.saved_steps = self.engine.call(_native.Trainer.steps_done)
        self.was_activated = True
        self.link.advanced = self.saved_steps > 0
        text, tensors = self.engine.native.take_user_state()
        try:
            if self.checkpoint is not None:
                self.constants.check(self.checkpoint.constants)
            differences, optimizers = self.state.load(text, tensors, self.position)
            if self.saved_steps:
                self.updates.check_classes(optimizers)
            self.backend.resume(optimizers, tensors)
        except Error as error:
            self.was_activated = False
            self.engine.abort(error.message)
            raise
        if self.checkpoint is not None:
            with self.link.workers():  # after which the model has the checkpoint's weights again
                pass
            for tensor, value in edits:
                copy_weight(tensor, value)
        if text and not differences and self.updates.has_unknown_scheduler():
            warn(
                "the checkpoint restored the learning rate but not your scheduler; unless the script repeats "
                'its steps, pass it as lr_scheduler, with lr_interval="manual"'
            )
        if differences:
            self.listener.console.note(
                f"the script's settings replace the checkpoint's: {', '.join(differences)}"
            )

    def _after_checkpoint(self, event: Event) -> None:
        self.link.watch_edits(True)
        if self.listener.run_dir is not None:
            self.backend.write_model(self.listener.run_dir)
            self.sources.write(self.listener.run_dir)
            self.write_explanation()
