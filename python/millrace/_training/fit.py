"""One call of ``Trainer.fit``."""

import contextlib
import json
from collections.abc import Iterator
from dataclasses import dataclass

from .. import _native
from .._errors import Error, invalid, warn
from .._reports.events import Event, parse_event
from .._script.optimizer import Settings
from .._wording import counted
from .data.data import Batches
from .evaluation import Evaluation
from .metrics import Metrics
from .recovery.recovery import Recovery
from .run import Run
from .shards import check_same_data, open_stream
from .state.checkpoint import Progress

_MODES = {"loss": "min", "accuracy": "max"}
_NOT_IN_STEP_CALLBACKS = (
    "under this schedule or rule, that would change the training; use a callback's on_epoch or on_eval"
)


@dataclass
class FitOptions:
    epochs: int
    data_id: str
    metrics: Metrics
    monitor: str
    mode: str | None
    patience: int | None
    keep_best: bool

    def __post_init__(self) -> None:
        for name, value in (("epochs", self.epochs), ("patience", self.patience)):
            if value is not None and (type(value) is not int or value < 1):
                raise invalid(f"{name} must be a whole number from 1, not {value!r}")
        if not isinstance(self.data_id, str):
            raise invalid(f"data_id must be a string, not {self.data_id!r}")
        if self.monitor not in (known := [*_MODES, *self.metrics.names]):
            raise invalid(f"monitor must be one of {', '.join(known)}, not {self.monitor!r}")
        self.mode = self.mode or _MODES.get(self.monitor)
        if self.mode not in ("min", "max"):
            raise invalid(f'monitor="{self.monitor}" needs mode="min" or mode="max"')


class Fit:
    """Runs the native ``fit``. If the model changes, it stops the workers, converts, and goes on."""

    def __init__(
        self, run: Run, recovery: Recovery, train: Batches, test: Batches | None, options: FitOptions
    ) -> None:
        self._run, self._recovery, self._train, self._options = run, recovery, train, options
        needs = {
            "metrics": options.metrics.names,
            "patience": options.patience,
            "keep_best": options.keep_best,
        }
        needs |= {f"the lr_scheduler {name}": True for name in run.updates.schedulers.names("evaluation")}
        for name, given in needs.items():
            if given and test is None:
                raise invalid(f"{name} needs test_data")
        run.updates.schedulers.check_mode(options.mode)
        self._test = None if test is None else Evaluation(run, test, options.metrics)
        self._stream = open_stream(run, train, "train", self._on_pause)
        recovery.check_data(train, test)
        self._stream.data_id, self._stream.groups_for = options.data_id, self._groups_for
        self._stream.defers_errors = True
        self._next_step = self._last_epoch = 0
        self._pauses = self._stopped = self._converts_again = self._only_evaluates = False
        self._totals = {"steps": 0, "samples": 0, "train_s": 0.0}  # before the last conversion
        self._left_at = ""  # the position in the data, if the call has ended within an epoch
        self._length = train.length()
        self._untrained: list[object] = []  # batches that were read ahead
        self._has_failed = False  # whether the step on the first of them raised

    def run(self, previous: "Fit | None") -> Event:
        run = self._run
        run.undo_early_edits()
        with run.workers():
            self._recovery.engine.end_log()
            at, repeats = run.position, run.state.is_repeating
            is_known = previous is not None and previous._train.data is self._train.data
            check_same_data(run, self._train, at.epoch, is_known)
            self._last_epoch = run.state.begin_fit(self._options.epochs, at)
        is_behind = (self._last_epoch, 0) < (at.epoch, at.step_in_epoch)
        if repeats and not is_behind:
            run.load_checkpoint_weights()  # the script may have repeated its edits too
        if self._last_epoch <= at.epoch:
            warn(
                f"fit() has nothing to train: its calls ask for {counted(self._last_epoch, 'epoch')} in "
                f"total, and the checkpoint already has {at.epoch}; repeat all calls, or loop "
                "`while trainer.epoch < N`"
            )
            if repeats and is_behind:  # the workers would save what the script has changed so far
                run.state.end_fit(self._last_epoch, at, False)
                folder = str(run.listener.run_dir or "")
                return Event(self._totals, event="done", run_dir=folder, accuracy=0.0, interrupted=False)
        elif previous is not None and previous._left_at and at.step_in_epoch:
            self._continue_epoch(previous, at.step_in_epoch)
        try:
            if at.epoch < self._last_epoch:
                self._warn_of_persistent_workers(at)
                self._finish_last_epoch(at)
            if self._test is not None and self._last_epoch > at.epoch:
                run.state.monitor.follow(
                    self._options.monitor, str(self._options.mode), self._options.keep_best
                )
            while (done := self._train_until_change(self._last_epoch)) is None:
                self._stream.continue_with(list(run.batches.values()))
        finally:
            end = run.position
            if end.step_in_epoch and self._stream.has_begun:
                self._left_at = self._train.position.state(end.epoch, end.step_in_epoch)
            ahead = [batch for step, batch in run.batches.items() if step >= end.step and batch is not None]
            self._untrained = [*ahead, *self._stream.waiting]
            if run.engine.launched:  # process 0 may have converted alone, and all must choose alike
                run.converted.graphs.forget_variants()
            self._stream.release()
        self._stream.raise_deferred_error()  # if the run has ended before it reached that batch
        if done.interrupted:
            raise Error("another process stopped the run; a checkpoint was saved", code="interrupted")
        run.state.end_fit(self._last_epoch, end, self._stopped)
        with run.workers(follows=False):
            if run.listener.run_dir is not None:
                run.backend.write_model(run.listener.run_dir, ends_fit=True)
        return done

    @property
    def has_read(self) -> bool:
        return self._stream.has_begun

    def stop(self) -> None:
        self._stopped = True
        self._run.engine.native.request_stop()

    def _continue_epoch(self, previous: "Fit", steps: int) -> None:
        if isinstance(self._train.data, Iterator) and self._train.data is previous._train.data:
            self._train.position.start_after(steps)
            self._stream.prepend(previous._untrained[previous._has_failed :])
        elif previous._stopped and self._train.data is not previous._train.data:
            self._train.position.start_after(steps)
        elif (self._train.length(), self._options.data_id) == (previous._length, previous._options.data_id):
            if self._train.data is not previous._train.data:
                warn(
                    "fit() finishes the interrupted epoch, and skips the first "
                    f"{counted(steps, 'batch')} of this data"
                )
            self._train.position.restore(previous._left_at)
        else:
            self._train.position.start_after(steps)

    def _warn_of_persistent_workers(self, at: Progress) -> None:
        if (
            self._run.unused_checkpoint
            and at.epoch
            and getattr(self._train.data, "persistent_workers", False)
        ):
            warn(
                "a checkpoint cannot hold the random generators of persistent loader workers, so their "
                "augmentation starts again and differs from an unbroken run's; set persistent_workers=False "
                "for an exact resume"
            )

    def _finish_last_epoch(self, at: Progress) -> None:
        """Makes up for the evaluation and ``on_epoch``, if the run was interrupted before them."""
        run = self._run
        if at.step_in_epoch or not at.epoch:
            return
        monitor, every = run.state.monitor, run.config.train.get("eval_every_epochs", 1)
        is_due = self._test is not None and every > 0 and at.epoch % every == 0
        evaluates, announces = (
            is_due and monitor.is_active and monitor.step < at.step,
            self._owes_on_epoch(at),
        )
        if run.engine.launched:  # only process 0 follows the events
            with run.workers():
                flags = (float(run.leads and each) for each in (evaluates, announces))
                evaluates, announces = (
                    bool(run.engine.call(_native.Trainer.all_reduce_max, each)) for each in flags
                )
        if not (evaluates or announces):
            return
        # An evaluation may draw from the training data's generators. A run that has reached on_epoch has
        # already written those draws into its checkpoint.
        if announces and (checkpoint := run.unused_checkpoint):
            self._stream.restore_early(checkpoint.stream_state)
        self._train_until_change(at.epoch, evaluates)
        self._last_epoch = at.epoch if self._stopped else self._last_epoch

    def _owes_on_epoch(self, at: Progress) -> bool:
        announced = self._run.state.announced
        return announced is not None and announced < at.epoch and not at.step_in_epoch

    def _train_until_change(self, last_epoch: int, evaluates: bool = True) -> Event | None:
        self._only_evaluates = last_epoch < self._last_epoch
        run = self._run
        handlers = {"eval": self._after_evaluation, "epoch": self._after_epoch, "done": self._after_run}
        with run.workers(trains=True), run.handling(**handlers):
            if self._test is not None:
                self._test.convert()
            run.backend.show_plan()
            self._begin_here()
            test = self._test.stream if self._test is not None and evaluates else None
            with (
                run.listener.fitting(self._around_callbacks, self._after_event),
                self._recovery.fitting(self._stream, self._after_recovery),
            ):
                try:
                    done = parse_event(
                        run.engine.call(_native.Trainer.fit, self._stream, test, last_epoch, True)
                    )
                except Error:
                    self._has_failed = True
                    raise
                finally:
                    run.saved_steps = run.position.step
            run.updates.after_step(run.position.step)  # only process 0 has had the events
            run.updates.schedulers.advance_to("epoch", run.position.epoch)
        self._add_totals(done)
        self._totals = {key: done[key] for key in self._totals}
        return None if self._goes_on(done) else done

    def _begin_here(self) -> None:
        run, native = self._run, self._run.engine.native
        at = run.position
        run.updates.schedulers.advance_to("epoch", at.epoch)
        if run.state.announced is None and (self._test is not None or run.listener.has_callbacks("epoch")):
            run.state.announced = at.epoch
        native.set_background_saves(not run.listener.has_callbacks("checkpoint"))
        native.set_pausing(run.listener.has_callbacks("step") or bool(run.updates.schedulers.names("step")))
        self._pauses, self._converts_again, self._next_step = native.pauses(), False, at.step
        native.set_groups(run.backend.groups(at.step) if self._pauses else [])
        run.batches = {}
        last = run.config.train.get("max_steps")
        self._stream.limit = None if last is None else last - at.step

    def _after_recovery(self) -> None:
        self._run.read_plan()
        self._stopped = False
        self._begin_here()

    def _goes_on(self, done: Event) -> bool:
        return self._only_evaluates or (self._converts_again and not self._stopped and not done.interrupted)

    def _on_pause(self, batch: object) -> bool:
        if not self._run.converted.select("train", batch):
            self._converts_again = True
            self._run.engine.native.request_stop()
        return True

    def _groups_for(self, batch: object) -> list[Settings]:
        step, self._next_step = self._next_step, self._next_step + 1
        self._run.batches[step] = batch
        if not self._run.leads:  # no event tells it which steps are done
            self._run.batches.pop(step - self._steps_to_keep(), None)
            return []
        return self._run.backend.groups(step) if self._pauses else self._run.updates.read_ahead(step)

    def _steps_to_keep(self) -> int:
        """How many of an iterator's batches to keep: more than are read ahead, since it cannot repeat."""
        if not isinstance(self._train.data, Iterator):
            return 0
        workers = (
            0 if _native.has_flush(self._run.plan.schedule) else self._run.settings["parallel"]["workers"]
        )
        return 4 * (int(workers) + 2)

    @contextlib.contextmanager
    def _around_callbacks(self, kind: str) -> Iterator[None]:
        run = self._run
        lags = kind == "step" and not self._pauses
        before = run.updates.optimizer.settings() if lags else None
        # Reading the weights would end an exchange rule's round at every step.
        refuses = lags or (kind == "step" and run.plan._file["rule"] != "bsp")
        with run.link.user(_NOT_IN_STEP_CALLBACKS if refuses else ""):
            yield
        if lags and before != run.updates.optimizer.settings():
            raise Error(
                "a step callback has changed the optimizer's settings, but under this schedule or rule later "
                "steps have already begun; use lr_scheduler, or on_epoch",
                code="unsupported",
            )

    def _after_event(self, kind: str) -> None:
        run = self._run
        if kind == "done" or not run.engine.running:
            return
        run.reject_changes_of_one_process()
        if not self._converts_again and run.backend.change() and run.position.epoch < self._last_epoch:
            self._converts_again = True
            run.engine.native.request_stop()
        if self._converts_again:
            return
        run.backend.follow_optimizer()
        self._pauses = run.engine.native.pauses()
        if self._pauses:
            run.engine.native.set_groups(run.backend.groups(run.position.step))
        run.backend.follow_edits(self._test is not None and run.listener.has_callbacks(kind))

    def _after_evaluation(self, event: Event) -> None:
        run, options = self._run, self._options
        assert self._test is not None
        self._test.add_metrics(event)
        run.listener.metrics = ", ".join(f"{name} {event[name]!s:.8}" for name in options.metrics.names)
        monitor = run.state.monitor
        if event.step <= monitor.step or not monitor.is_active or monitor.key != options.monitor:
            return
        if (
            options.monitor == "accuracy"
            and not event.predictions
            and "accuracy" not in options.metrics.names
        ):
            raise invalid('monitor="accuracy" needs a classification loss; pass a metric of your own')
        is_best = monitor.observe(event)
        run.updates.schedulers.advance_to("epoch", event.epoch)
        run.updates.schedulers.observe(event[options.monitor], event.epoch)
        if is_best and options.keep_best:
            folder = f"{run.listener.run_dir}/best"
            run.engine.call(_native.Trainer.save_checkpoint, folder)
            run.backend.export(f"{folder}/model.safetensors", 0)
        if options.patience is not None and monitor.since_best >= options.patience:
            run.listener.console.say(
                f"stopping early: no better {options.monitor} for patience={options.patience}"
            )
            run.state.note_stop(event.epoch)
            self.stop()

    def _after_epoch(self, event: Event) -> None:
        self._run.updates.schedulers.advance_to("epoch", event.epoch)
        if self._run.state.announced is not None:
            self._run.state.announced = event.epoch

    def _after_run(self, done: Event) -> bool:
        at = self._run.position
        if self._owes_on_epoch(at) and not done.interrupted:
            self._run.listener.event("epoch", json.dumps({"epoch": at.epoch, "step": at.step}), "")
        self._run.write_explanation()
        return self._add_totals(done)

    def _add_totals(self, done: Event) -> bool:
        """Adds what came before the last conversion. Returns True to hide the event from the callbacks."""
        self._recovery.correct_totals(done)
        done.update({key: done[key] + earlier for key, earlier in self._totals.items()})
        return self._goes_on(done)
