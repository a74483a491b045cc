"""Receives a run's events: shows progress, calls the user's callbacks, and holds what stops the run."""

import contextlib
import functools
import json
import math
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._errors import Error, invalid, is_process_loss, warn
from .._system.signals import on_stop_signal
from .._wording import for_trainer

if TYPE_CHECKING:
    from torch import Tensor

_METHODS = ("on_step", "on_eval", "on_epoch", "on_checkpoint", "on_recovery", "on_done", "on_note")
_BETWEEN_STEPS = ("step", "eval", "epoch", "checkpoint", "recovery", "done")
_HANG_S = 3.0  # after Ctrl-C, until a callback or the data is interrupted


class Event(dict[str, Any]):
    """The fields of a line of metrics.jsonl. ``event.loss`` is ``event["loss"]``."""

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None


def parse_event(text: str) -> Event:
    event = Event(json.loads(text))
    for key in ("loss", "gradient_norm"):
        if key in event and event[key] is None:  # JSON has no NaN
            event[key] = math.nan
    return event


def _is_stop_signal(error: BaseException | None) -> bool:
    return isinstance(error, KeyboardInterrupt | SystemExit)


class Listener:
    """The native trainer calls ``event``, ``update``, ``external_step`` and ``stop_requested``.

    No exception may pass through them, because it would end the workers in the middle of a step. It is
    kept instead, and raised once the run has stopped and saved.
    """

    def __init__(self, callbacks: Sequence[object] = (), verbosity: int = 0) -> None:
        from .console import Console  # needs libtorch, which `import millrace` does not load

        for callback in callbacks:
            if not callable(callback) and not any(hasattr(callback, name) for name in _METHODS):
                raise invalid(
                    f"a callback is a function, or has one of the methods {', '.join(_METHODS)}; "
                    f"found a {type(callback).__name__}"
                )
        self.callbacks = callbacks
        self.console = Console(verbosity)
        self._pending: BaseException | None = None
        self._keeping = False
        self._may_hang: object | None = None  # identifies the running piece of user code
        self._after_event: Callable[[str], None] | None = None  # during fit
        self._in_event = False
        self._has_finished: dict[tuple[str, int], bool] = {}  # see call_once
        self._skipped: set[tuple[str, int]] = set()
        self.was_stopping = False  # when the last native call ended
        self.metrics = ""  # the user's metrics of the current evaluation, as text
        self.summary = ""  # the plan in full
        self.brief = ""  # the plan in a few lines, until it has been printed
        self.run_dir: Path | None = None
        # By kind of event. They run before the callbacks, which miss an event for which one returns True.
        self.handlers: dict[str, Callable[[Event], bool | None]] = {}
        self.around_callbacks: Callable[[str], AbstractContextManager[object]] = contextlib.nullcontext
        self.around_notes: Callable[[], AbstractContextManager[object]] = contextlib.nullcontext
        self.on_update: Callable[[dict[str, Tensor], float], None] = lambda gradients, loss: None
        self.on_external_step: Callable[[float], Any] = lambda lr_scale: None
        self.external_state: Callable[[], dict[str, Tensor]] = dict
        self.user_text: Callable[[], str] = str
        self.user_tensors: Callable[[], dict[str, Tensor]] = dict

    @property
    def verbose(self) -> bool:
        return self.console.verbosity > 0

    def show_plan(self) -> None:
        """Prints the plan, unless it has been printed."""
        if self.brief:
            self.console.say(f"\n{self.summary}" if self.console.verbosity > 1 else self.brief)
        self.brief = ""

    def has_callbacks(self, kind: str) -> bool:
        return bool(self._functions(kind))

    def _functions(self, kind: str) -> list[Callable[[Event], object]]:
        found = (getattr(each, f"on_{kind}", each if kind == "step" else None) for each in self.callbacks)
        return [function for function in found if callable(function)]

    @contextlib.contextmanager
    def fitting(
        self, around: Callable[[str], AbstractContextManager[object]], after_event: Callable[[str], None]
    ) -> Iterator[None]:
        before, self.around_callbacks, self._after_event = self.around_callbacks, around, after_event
        try:
            yield
        finally:
            self.around_callbacks, self._after_event = before, None
            self.console.finish()

    def event(self, kind: str, fields: str, text: str, brief: str = "") -> None:
        is_nested, self._in_event = self._in_event, True
        with self.keeping_errors():
            if kind == "start":
                self.run_dir = Path(text)
            event = parse_event(fields)
            if "text" in event:
                text = event["text"] = for_trainer(text)
            if kind not in self.handlers or not self.handlers[kind](event):
                self._show(kind, text, brief)
                self.call_back("note" if kind == "detail" else kind, event)
            if self._after_event is not None and kind in _BETWEEN_STEPS and not is_nested:
                self._after_event(kind)
        self._in_event = is_nested

    def reword(self, text: str) -> str:
        """Returns a note for the run folder, as ``event`` shows it."""
        with self.keeping_errors():
            return for_trainer(text)
        return text

    def call_back(self, kind: str, event: Event) -> None:
        if functions := self._functions(kind):
            around = self.around_callbacks(kind) if kind in _BETWEEN_STEPS else self.around_notes()
            with around, self.keeping_errors(may_hang=True):
                for index, function in enumerate(functions):
                    self.call_once(kind, functools.partial(function, event), index)

    def call_once(self, kind: str, function: Callable[[], object], index: int = 0) -> None:
        """Runs user code, unless it has finished in an earlier attempt at the same native call."""
        if (kind, index) not in self._skipped or kind in ("recovery", "note"):
            self._has_finished[kind, index] = False
            function()
            self._has_finished[kind, index] = True

    @contextlib.contextmanager
    def remembering_calls(self) -> Iterator[None]:
        """Wraps all attempts at one native call, between which ``call_once`` remembers."""
        self._has_finished = {}
        try:
            yield
        finally:
            self._skipped = set()

    def skip_finished_calls(self) -> bool:
        """Makes the next attempt skip the user code that has finished. Returns whether any had not."""
        self._skipped = {key for key, has_finished in self._has_finished.items() if has_finished}
        return not all(self._has_finished.values())

    def update(self, gradients: dict[str, "Tensor"], loss: float) -> dict[str, "Tensor"] | None:
        with self.keeping_errors():
            self.on_update(gradients, loss)
            return {}
        return None

    def external_step(self, lr_scale: float) -> Any:
        with self.keeping_errors():
            return self.on_external_step(lr_scale)
        return None

    def _show(self, kind: str, text: str, brief: str) -> None:
        if kind == "note" and text.startswith("warning: ") and not self.verbose:
            warn("millrace: " + text.removeprefix("warning: "))
        elif kind in ("note", "recovery"):
            self.console.note(text)
        elif kind in ("detail", "checkpoint"):
            self.console.detail(text)
        elif self._after_event is not None:
            self._show_during_fit(kind, text, brief)
        elif kind == "summary":
            self.summary = self.summary or text
        elif kind == "brief":
            self.brief = text
        elif kind == "step":
            self.show_plan()

    def _show_during_fit(self, kind: str, text: str, brief: str) -> None:
        if kind == "step":
            self.console.step(text, brief)
        elif kind == "eval":
            self.console.evaluation(text, brief, self.metrics)
            self.metrics = ""
        elif kind == "done":
            self.console.finish()
        elif kind == ("summary" if self.console.verbosity > 1 else "brief"):
            self.console.say(text)

    def stop_requested(self) -> bool:
        return self._pending is not None

    @property
    def is_stopping(self) -> bool:
        """Whether the run is stopping for another reason than a lost process."""
        return self._pending is not None and not is_process_loss(self._pending)

    def forget_loss(self) -> bool:
        """Drops the kept error of a lost process, after a recovery. Returns whether there was one."""
        if found := is_process_loss(self._pending):
            self._pending = None
        return found

    @contextlib.contextmanager
    def keeping_errors(self, may_hang: bool = False) -> Iterator[None]:
        before = self._keeping, self._may_hang
        try:
            self._keeping, self._may_hang = True, object() if may_hang else None
            yield
        except BaseException as error:
            self._pending = self._pending or error
        finally:
            self._keeping, self._may_hang = before

    @contextlib.contextmanager
    def native_call(self) -> Iterator[None]:
        """Wraps a native call, and raises the kept exception at its end.

        A second signal interrupts user code at once. A stop signal wins over the exceptions that it may
        cause, such as those of a loader's dead workers.
        """
        ended = threading.Event()
        watchers: list[threading.Thread] = []

        def stop(error: BaseException) -> None:
            if not _is_stop_signal(self._pending):
                error.__context__, self._pending = self._pending, error
            elif self._keeping:
                raise error
            if isinstance(error, KeyboardInterrupt) and not watchers:
                watchers.append(threading.Thread(target=self._interrupt_hangs, args=[ended], daemon=True))
                watchers[0].start()

        try:
            with on_stop_signal(stop, lambda: self._may_hang is not None):
                yield
        except Error as error:
            if is_process_loss(error) and _is_stop_signal(self._pending):
                warn(f"the run may have stopped without saving: {error}")
            elif self._pending is None or error.code != "interrupted":
                raise
        except Exception:
            if not _is_stop_signal(self._pending):
                raise
        finally:
            ended.set()
            self.was_stopping = self.is_stopping
            pending, self._pending = self._pending, None
        if pending is not None:
            raise pending

    @contextlib.contextmanager
    def nested_call(self) -> Iterator[None]:
        """Wraps a callback's native call, which raises its exceptions there. A signal stays pending."""
        earlier, keeping, self._keeping = self._pending, self._keeping, False
        try:
            yield
        except Error as error:
            if error.code != "interrupted" or earlier or not isinstance(self._pending, Exception):
                raise
        finally:
            self._keeping = keeping
        if earlier is None and isinstance(pending := self._pending, Exception):
            self._pending = None
            raise pending

    def _interrupt_hangs(self, ended: threading.Event) -> None:
        running = self._may_hang
        while not ended.wait(_HANG_S):
            if running is not None and running is self._may_hang:
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
            running = self._may_hang
