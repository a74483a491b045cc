"""Receives a run's events: shows progress, calls the user's callbacks, and holds what stops the run."""

import contextlib
import json
import math
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ._errors import Error
from ._signals import on_stop_signal

_METHODS = ("on_step", "on_eval", "on_checkpoint", "on_done", "on_note")
_RANKED_CANDIDATE = re.compile(r"\S+ \S+ per step: ")  # a note of planner auto; the summary has its choice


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


class _Progress:
    """A line that replaces itself in a terminal or a notebook. A log file gets one every ten seconds."""

    def __init__(self) -> None:
        self._width = 0
        self._shown_s = -math.inf

    def update(self, text: str, last: bool) -> None:
        replaces = sys.stdout.isatty() or type(sys.stdout).__module__.startswith("ipykernel")
        if not last and time.monotonic() - self._shown_s < (0.1 if replaces else 10):
            return
        self._shown_s = time.monotonic()
        if replaces:
            print(f"\r{text:{self._width}}", end="", flush=True)
            self._width = len(text)
        else:
            print(text, flush=True)

    def write(self, text: str) -> None:
        print(f"\n{text}" if self._width else text, flush=True)
        self._width = 0


class Listener:
    """The native trainer calls ``event`` and ``stop_requested``.

    No exception may pass through them, because it would end the workers in the middle of a step. It is
    kept instead, and raised once the run has stopped and saved.
    """

    def __init__(self, callbacks: Sequence[Any] = (), verbose: bool = False) -> None:
        for callback in callbacks:
            if not callable(callback) and not any(hasattr(callback, name) for name in _METHODS):
                raise Error(
                    f"a callback is a function, or has one of the methods {', '.join(_METHODS)}; "
                    f"found a {type(callback).__name__}",
                    code="invalid-argument",
                )
        self._callbacks = callbacks
        self._progress = _Progress() if verbose else None
        self._pending: BaseException | None = None
        self._keeping = False
        self.fitting = False
        self._has_stepped = False
        self.summary = ""
        self.run_dir: Path | None = None
        self.on_checkpoint: Callable[[Path], None] = lambda run_dir: None

    def say(self, text: str) -> None:
        if self._progress is not None:
            self._progress.write(text)

    def event(self, kind: str, fields: str, text: str) -> None:
        with self.keeping_errors():
            if kind == "start":
                self.run_dir = Path(text)
            elif kind == "checkpoint" and self.run_dir is not None:
                self.on_checkpoint(self.run_dir)
            event = parse_event(fields)
            self._show(kind, event, text)
            for callback in self._callbacks:
                if hasattr(callback, f"on_{kind}"):
                    getattr(callback, f"on_{kind}")(event)
                elif kind == "step" and callable(callback):
                    callback(event)

    def _show(self, kind: str, event: Event, text: str) -> None:
        if kind == "note" and _RANKED_CANDIDATE.match(text):
            return
        if kind == "step" and not self._has_stepped:
            self._has_stepped = True
            if not self.fitting:  # fit prints the plan itself
                self.say(f"\n{self.summary}")
        if kind == "summary" and not self.summary:
            self.summary = text
        elif kind in ("note", "checkpoint") or (self.fitting and kind in ("summary", "eval")):
            self.say(text)
        elif kind == "step" and self.fitting and self._progress is not None:
            self._progress.update(text, last=event.step_in_epoch == event.steps_in_epoch)

    def stop_requested(self) -> bool:
        return self._pending is not None

    @contextlib.contextmanager
    def keeping_errors(self) -> Iterator[None]:
        try:
            self._keeping = True
            yield
        except BaseException as error:
            self._pending = self._pending or error
        finally:
            self._keeping = False

    @contextlib.contextmanager
    def native_call(self) -> Iterator[None]:
        """Raises the kept exception at the end. A second signal interrupts user code that hangs."""

        def stop(signal: BaseException) -> None:
            if self._pending is not None and self._keeping:
                raise signal
            self._pending = self._pending or signal

        try:
            with on_stop_signal(stop):
                yield
        except Error as error:
            if self._pending is None or error.code != "interrupted":
                raise
        finally:
            pending, self._pending = self._pending, None
        if pending is not None:
            raise pending
