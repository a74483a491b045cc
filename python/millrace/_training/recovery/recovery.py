"""Takes Python's side of a run back with the weights after a process is lost.

The native trainer regroups the survivors if it can. Otherwise ``Engine`` starts its processes again, and
repeats the call. Both end in a ``recovery`` event in process 0, at which the saved ``RunState`` is available.
That holds for ``fit``; `replay` covers loops of single steps.
"""

import contextlib
import time
from array import array
from collections.abc import Callable, Iterator

from ... import _native
from ..._errors import Error, invalid, warn
from ..._reports.events import Event
from ..._script.config import Table
from ..data.data import Batches, Stream
from ..run import Run
from ..state.checkpoint import find_checkpoint
from .replay import ReplayingEngine, ReplayOptions

_DEFAULT_TIMEOUT_S = 60  # of parallel.timeout_s

_REPLICATION_KEYS = ("chain_replication_steps", "global_replication_steps")
_LOST_SHARD = "no survivor could read a lost process's shard; pass global data, or use torchrun"
_SAVING_CALLS = ("fit", "save_checkpoint", "keep_recovery_point")
_READING_CALLS = ("evaluate", "predict", "set_graphs", "read_state", "state_dict", "export_weights")


def resume_choices(parallel: Table, run_dir: str, resume: str, processes: int, launched: int) -> list[str]:
    """Returns what to resume from, in order of preference, and checks that something can make the restarts.

    A script that a launcher starts again continues its own run.
    """
    wanted, torchrun = parallel.get("max_restarts"), _native.torchrun_restarts()
    if not wanted or (launched == 1 and processes > 1):
        return [resume]
    if launched == 1 and torchrun is None:
        raise invalid(
            "Millrace cannot start your script again; use processes=N, or torchrun --max-restarts",
            "parallel.max_restarts",
        )
    if not run_dir:
        raise invalid("under a launcher this needs run_dir, to resume from", "parallel.max_restarts")
    if torchrun is not None and torchrun < wanted:
        warn(f"torchrun makes the restarts, and allows {torchrun}; start it with --max-restarts {wanted}")
    if torchrun is None and "min_workers" not in parallel:
        warn("only the launcher can replace a lost process; with min_workers, the others continue without it")
    return ["auto", resume or "auto"]


class Recovery:
    def __init__(self, run: Run, engine: ReplayingEngine) -> None:
        self._run, self.engine = run, engine
        self._max_restarts = int(run.config.parallel.get("max_restarts", 0))
        self._keeps_state = False  # after a restart between calls, Python's side is newer than the checkpoint
        # Of the current native fit:
        self._stream: Stream | None = None
        self._has_checkpoint = self._has_recovered = False
        self._first_step, self._start_s = 0, 0.0
        self._samples = array("q")  # by step
        run.engine.prepare_restart = self._prepare_restart

    def check_data(self, train: Batches, test: Batches | None) -> None:
        """Rejects what a recovery within ``fit`` could not read again."""
        if not (key := self._key_in_effect()):
            return
        for batches in filter(None, (train, test)):
            if isinstance(batches.data, Iterator):
                reason = "a generator cannot go back with the weights; pass an IterableDataset or DataLoader"
            elif batches.is_local:
                reason = _LOST_SHARD
            else:
                continue
            raise Error(reason, code="unsupported", key=f"parallel.{key}")

    def before_single_step(self) -> None:
        run, engine = self._run, self.engine
        if not (key := self._key_in_effect()):
            if self._max_restarts:
                self._save_for_launcher()
        elif run.shards > 1:
            run.warn_once(f"{key} does not cover step() here, because {_LOST_SHARD}")
        elif run.updates.needs_closure():
            run.warn_once(f"{key} does not cover step() if the optimizer evaluates the loss again; use fit()")
        elif engine.is_logging:
            engine.shorten_log()
        else:
            timeout_s = run.config.parallel.get("timeout_s", _DEFAULT_TIMEOUT_S)
            engine.begin_log(ReplayOptions(self._max_restarts, timeout_s, self._after_replay))

    def _save_for_launcher(self) -> None:
        run = self._run
        if any(run.config.train.get(key) for key in ("checkpoint_every_steps", "checkpoint_every_s")):
            run.engine.call(_native.Trainer.keep_recovery_point, False)
        else:
            run.warn_once(
                "a restarted loop of step() calls returns to your last save_checkpoint(); set "
                'train["checkpoint_every_steps"] to save regularly'
            )

    def _after_replay(self, recoveries: list[Event]) -> None:
        self._keeps_state |= any(event.method == "restart" for event in recoveries)
        self._run.read_plan()

    @contextlib.contextmanager
    def fitting(self, stream: Stream, continue_here: Callable[[], None]) -> Iterator[None]:
        """Handles recoveries during a native fit, and calls ``continue_here`` after each."""
        run = self._run

        def after_step(event: Event) -> None:
            self._samples.append(event.samples)
            run.after_step(event)

        def after_checkpoint(event: Event) -> None:
            self._has_checkpoint, self._keeps_state, stream.restores = True, False, True

        def after_recovery(event: Event) -> None:
            self._go_back(event)
            continue_here()

        handlers: dict[str, Callable[[Event], bool | None]] = {}
        if self._key_in_effect():
            handlers = {"step": after_step, "checkpoint": after_checkpoint, "recovery": after_recovery}
        self._stream, stream.restores = stream, not self._keeps_state
        self._first_step, self._start_s, self._has_recovered = run.position.step, time.monotonic(), False
        del self._samples[:]
        try:
            with run.handling(**handlers):
                yield
            if handlers and not run.leads:  # no event tells it of the survivors' plan
                run.read_plan()
        finally:
            self._stream, self._has_checkpoint, self._keeps_state = None, False, False

    def correct_totals(self, done: Event) -> None:
        """Counts each step of the last native fit once."""
        if self._has_recovered:
            seconds = time.monotonic() - self._start_s
            done.update(steps=len(self._samples), samples=sum(self._samples), train_s=seconds)

    def _key_in_effect(self) -> str | None:
        """Returns a configured key that lets this process continue after another is lost."""
        parallel, engine = self._run.config.parallel, self._run.engine
        restarts_here = not engine.launched or (
            "min_workers" in parallel and _native.torchrun_restarts() is None
        )
        keys = [*_REPLICATION_KEYS, *["max_restarts"] * restarts_here]
        return next((key for key in keys if parallel.get(key)), None) if engine.processes > 1 else None

    def _prepare_restart(self, error: Error, method: str) -> bool:
        """Returns whether the call may be repeated from the last checkpoint."""
        run = self._run
        if run.engine.restarts >= self._max_restarts:
            if self._max_restarts:
                error.message += f"; no restart is left (max_restarts = {self._max_restarts})"
            return False
        if not self._has_checkpoint:
            if not self._loses_nothing(method):
                return False
            self._keeps_state = True
            if self._stream is not None:
                self._stream.restores = False
        run.link.advanced = True  # the model may share the old workers' memory
        run.known_plan = None
        return True

    def _loses_nothing(self, method: str) -> bool:
        run = self._run
        if method not in (*_SAVING_CALLS, *_READING_CALLS) or (
            run.updates.in_python and method == "read_state"
        ):
            return False
        saved = find_checkpoint("", str(run.listener.run_dir or ""))
        return saved is not None and saved.progress == run.position and not run.link.has_unsaved_weights()

    def _go_back(self, event: Event) -> None:
        run = self._run
        run.known_plan = None
        if run.listener.forget_loss():  # in a call that may have given some processes other graphs
            run.converted.graphs.forget_variants()
        run.engine.follow_recovery(event)
        text, tensors = run.engine.native.take_user_state()
        if self._keeps_state and event.method == "restart":
            return
        self._has_recovered = True
        del self._samples[event.step - self._first_step :]
        differences, optimizers = run.state.load(text, tensors, run.position)
        if run.updates.in_python and optimizers is None:
            differences.append("the optimizer's state")
        if differences:
            warn(f"this has not gone back with the weights: {', '.join(differences)}")
        run.link.advanced = True
        run.link.watch_edits(False)
        if run.updates.in_python:
            run.model.zero_grad()  # a weight that has a gradient counts as current
        if optimizers is not None:
            with run.link.optimizer():
                run.updates.load_python_state(optimizers, tensors)
