"""Hides the loss of a process from a loop of single steps.

The user's loop cannot go back, so nothing in Python does. The workers return to a checkpoint or a replica,
and make the logged steps again without callbacks. Then the call that met the loss is repeated.

Under a launcher every survivor does this. Each call then ends with a barrier, so a process that is in the
next call knows that all have the result of this one.
"""

import contextlib
import json
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, cast

from ... import _native
from ..._convert import Conversion
from ..._convert.module.state import patched
from ..._errors import Error, is_process_loss, warn
from ..._reports.events import Event
from ..data.data import Stream
from ..engine import Engine, NativeMethod, P, R
from .step_log import LoggedStep, StepLog

_WITHOUT_MESSAGES = ("plan", "steps_done", "close")
_GAPS = {"replace_model": "the model was converted again", "use_own_update": "the optimizer changed"}
_LOSS_TOLERANCE = 1e-3  # another layout rounds differently


@dataclass(frozen=True)
class ReplayOptions:
    max_restarts: int
    timeout_s: float
    after_recovery: Callable[[list[Event]], None]  # only process 0 gets events


@dataclass
class _LoggedCall:
    number: int
    step: int  # at its start
    trains: bool
    is_done: bool = False
    result: object = None


class ReplayingEngine(Engine):
    """Logs the steps between ``begin_log`` and ``end_log``, and repeats them after a lost process."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.log = StepLog()
        self._options: ReplayOptions | None = None
        self._current = _LoggedCall(0, 0, False)
        self._unreported: list[Event] = []  # recoveries, until the callbacks of the next step

    @property
    def is_logging(self) -> bool:
        return self._options is not None and self.processes > 1

    def begin_log(self, options: ReplayOptions) -> None:
        self.call(_native.Trainer.keep_recovery_point, True)
        self._options = options
        self._tolerate_losses()

    def shorten_log(self) -> None:
        """Takes the recovery points that are due before a step, and forgets the steps that they cover."""
        renews = self.log.is_full or bool(self.log.gap)
        self.log.forget_before(self.call(_native.Trainer.keep_recovery_point, renews))
        if renews:
            self.log.gap = ""

    def end_log(self) -> None:
        if self.is_logging:
            self.call(
                _native.Trainer.all_reduce_max, 0.0
            )  # finds a process that was lost since the last call
        self._options, self.log = None, StepLog()

    def set_graphs(self, conversion: Conversion, manifest: str) -> None:
        if not self.is_logging or self.in_call:
            super().set_graphs(conversion, manifest)
            return
        self._begin_call(trains=False)
        self._complete(lambda: self._give_graphs(conversion, manifest))
        self._graphs[conversion.manifest["purpose"]] = (conversion, manifest)

    def call(self, method: NativeMethod[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        if not self.is_logging or method.__name__ in _WITHOUT_MESSAGES:
            return super().call(method, *args, **kwargs)
        if not self.in_call:
            self._begin_call(trains=method is _native.Trainer.step)
        self._record(method.__name__, args)
        if self.in_call:
            return super().call(method, *args, **kwargs)
        stream = next((each for each in args if isinstance(each, Stream)), None)
        return self._complete(lambda: self._call_once(method, *args, **kwargs), stream)

    def _begin_call(self, trains: bool) -> None:
        step = self.native.position()[0]
        self._current = _LoggedCall(self._current.number + 1, step, trains)
        self.log.add_edits(step, self.log.edits.pop(step + 1, {}))  # of an optimizer whose step has raised

    def _record(self, method: str, arguments: tuple[Any, ...]) -> None:
        call, log = self._current, self.log
        if method == "step":
            log.add_step(call.step, LoggedStep(arguments[0], arguments[1], self._graphs.get("train")))
        elif method == "load_state" and arguments[0]:
            assert self._model is not None
            for each in self._model[1].manifest["tensors"]:
                if each["kind"] == "constant" and each["name"] in arguments[0]:  # its old value is gone
                    log.gap = f"the frozen tensor {each['name']} changed"
            log.add_edits(call.step + call.trains, arguments[0])
        elif method in _GAPS:
            log.gap = _GAPS[method]

    def _complete(self, work: Callable[[], R], stream: Stream | None = None) -> R:
        call, listener = self._current, self._listener
        with listener.remembering_calls(), self._following_step():
            while not call.is_done:
                try:
                    self._attempt(work)
                except Error as error:
                    if not is_process_loss(error):
                        raise
                    self._survive(error)
                    if listener.skip_finished_calls():
                        outcome = "has not finished" if call.is_done else "runs again"
                        warn(f"a process was lost during a callback, which {outcome}")
                    if stream is not None and not call.is_done:
                        stream.rewind()
        return cast(R, call.result)

    def _attempt(self, work: Callable[[], object]) -> None:
        try:
            self._current.result = work()
        except BaseException as error:
            if (
                self.launched
                and self.running
                and error is not self.shared_error
                and not is_process_loss(error)
            ):
                try:  # only this process raises it, and the others wait
                    self._call_once(_native.Trainer.all_reduce_max, 0.0)
                except Error as failure:
                    self.abort(failure.message)
            raise
        self._current.is_done = True
        if self.launched:
            self._call_once(_native.Trainer.all_reduce_max, 0.0)

    def _following_step(self) -> contextlib.AbstractContextManager[None]:
        handlers, step = self._listener.handlers, self._current.step

        def after_step(event: Event) -> None:
            self.log.steps[step].loss = event.loss
            if self._unreported and (edits := self.log.edits.get(step + 1)):  # of an earlier attempt
                self._call_once(_native.Trainer.load_state, edits)
            handlers["step"](event)
            while self._unreported:
                self._listener.call_back("recovery", self._unreported.pop(0))

        return patched(self._listener, "handlers", handlers | {"step": after_step})

    def _survive(self, error: Error) -> None:
        """Recovers from a loss. A failure closes the trainer, whose weights may be older than the loop."""
        assert self._options is not None
        events: list[Event] = []
        try:
            if self.log.gap:
                error.message += f"; the last steps cannot be made again, because {self.log.gap} after them"
            with self._without_user_code(events):
                while self._may_continue(error):
                    try:
                        self._return_to_point(error)
                        self._catch_up()
                        break
                    except Error as failure:
                        error = failure
                else:
                    raise error
        except BaseException:
            self.abort(error.message)
            raise
        self._unreported += events
        self._options.after_recovery(events)

    def _may_continue(self, error: Error) -> bool:
        assert self._options is not None
        if self.log.gap or self._listener.was_stopping or not is_process_loss(error):
            return False
        limit = self._options.max_restarts
        if not self.running and 0 < limit <= self.restarts:
            error.message += f"; no restart is left (max_restarts = {limit})"
        return self.running or (not self.launched and self.restarts < limit)

    @contextlib.contextmanager
    def _without_user_code(self, recoveries: list[Event]) -> Iterator[None]:
        def after_recovery(event: Event) -> None:
            recoveries.append(event)
            self.follow_recovery(event)

        with (
            patched(self._listener, "handlers", {"recovery": after_recovery}),
            patched(self._listener, "callbacks", ()),
            patched(self._listener, "on_update", lambda gradients, loss: None),  # its result is an edit
        ):
            yield

    def _return_to_point(self, error: Error) -> None:
        if not self.running:
            self._restart(error.message)
            self._tolerate_losses()
            return
        self._call_once(_native.Trainer.recover)
        for graphs in () if self.launched else self._graphs.values():  # a worker may have missed them
            self._give_graphs(*graphs)

    def _catch_up(self) -> None:
        call, restored = self._current, self.native.position()[0]
        done_by_all = -self._call_once(_native.Trainer.all_reduce_max, 1.0 - call.number - call.is_done)
        call.is_done = done_by_all == call.number
        if call.trains and restored == call.step + 1 and not call.is_done:  # its callback has saved
            loss = self.log.steps[call.step].loss
            call.result = self._call_once(_native.Trainer.all_reduce_max, -math.inf if loss is None else loss)
            call.is_done = True
        end = call.step + (call.trains and call.is_done)
        steps = range(restored, end)
        if done_by_all < call.number - 1 or restored > end or not self.log.steps.keys() >= set(steps):
            raise Error(
                f"a process was lost, and the steps from {restored} to {end} cannot be made again; resume "
                "from the last checkpoint",
                code="unsupported",
            )
        self._replay(steps)
        self._call_once(_native.Trainer.keep_recovery_point, True)

    def _replay(self, steps: range) -> None:
        assert self._model is not None
        first, difference = (self._model[1], json.dumps(self._model[1].manifest)), ""
        for step in steps:
            logged = self.log.steps[step]
            self._call_once(_native.Trainer.load_state, self.log.edits.get(step, {}))
            self._give_graphs(*(logged.graphs or first))
            loss = self._call_once(_native.Trainer.step, logged.batch, logged.groups)
            if logged.loss is not None and abs(loss - logged.loss) > _LOSS_TOLERANCE * abs(logged.loss):
                difference = difference or f"step {step + 1} now has the loss {loss:g}, not {logged.loss:g}"
        self._call_once(_native.Trainer.load_state, self.log.edits.get(steps.stop, {}))
        self._give_graphs(*self._graphs.get("train", first))
        if difference:
            warn(
                f"the recovered run differs from an unbroken one: {difference}; dropout, batch norm, codecs "
                "and exchange rules may depend on the layout"
            )

    def _tolerate_losses(self) -> None:
        if self._others is not None and self._options is not None:
            self._others.tolerate_losses(self._options.timeout_s)
