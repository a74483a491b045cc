"""Calls of ``Trainer.step``."""

from .. import _native
from .._convert.module.batch import copy_batch
from .._errors import Error
from .data.data import Batches, Reading
from .recovery.recovery import Recovery
from .run import Run
from .shards import open_stream


class SingleSteps:
    def __init__(self, run: Run, recovery: Recovery) -> None:
        self._run, self._recovery = run, recovery
        self.knows_position = False  # the script has read global_step

    def step(self, batch: object, reading: Reading) -> float:
        run = self._run
        run.shards = reading.shards
        run.start(batch)
        self._check_schedules()
        with run.workers(trains=True):
            step = run.position.step
            if run.unused_checkpoint:
                self._note_resume(step)
            self._recovery.before_single_step()
            if run.shards > 1:
                own = Batches([batch], None, None, None, None, reading=reading)
                stream = open_stream(run, own, "train", lambda batch: False)
                stream.groups_for = lambda batch: run.backend.groups(step)
                loss = run.engine.call(_native.Trainer.step_on, stream)
            else:
                run.batches = {step: copy_batch(batch)}
                tensors = run.training_tensors(run.batches[step])
                loss = run.engine.call(_native.Trainer.step, tensors, run.backend.groups(step))
            run.updates.after_step(step + 1)  # only process 0 has had the event
            if run.listener.has_callbacks("step"):
                run.reject_changes_of_one_process()
        return loss

    def _check_schedules(self) -> None:
        run = self._run
        if not _native.has_flush(run.plan.schedule):
            raise Error(
                f"step() needs a schedule with a flush, and {run.plan.schedule} has none; "
                "call fit(), or use 1f1b",
                code="unsupported",
                key="parallel.schedule",
            )
        for name in run.updates.schedulers.names("epoch", "evaluation"):
            run.warn_once(
                f"step() has no epochs, so it does not advance the lr_scheduler {name}; call its step "
                'yourself, and pass lr_interval="manual"'
            )

    def _note_resume(self, step: int) -> None:
        run, text = self._run, f"your loop must continue its data and random generators after step {step}"
        if step and run.config.parallel.get("max_restarts") and not self.knows_position:
            run.warn_once(f"the run has resumed, so {text}; start it at trainer.global_step")
        else:
            run.listener.console.note(text)
