"""What a ``Trainer`` prints. It writes to ``sys.stdout``, which a notebook replaces."""

import shutil
import sys
import time

from .. import _native

_REDRAW_S = 0.1


class Console:
    """``verbosity``: 0 prints nothing, 1 as ``millrace train`` does, and 2 as with ``--verbose``."""

    def __init__(self, verbosity: int) -> None:
        self.verbosity = verbosity
        self._width = 0  # of the progress bar on the screen
        self._step: tuple[str, str] | None = None  # the last one, as a log's line and as a bar
        self._is_current = False  # that step has been shown
        self._evaluation = self._metrics = ""
        self._start_s = self._shown_s = 0.0

    def say(self, text: str) -> None:
        if self.verbosity and text:
            print(f"\r{'':{self._width}}\r{text}" if self._width else text, flush=True)
            self._width = 0

    def note(self, text: str) -> None:
        self.say(_native.note_lines(text) if self.verbosity == 1 else text)

    def detail(self, text: str) -> None:
        if self.verbosity > 1:
            self.say(text)

    def step(self, line: str, bar: str) -> None:
        if not self.verbosity:
            return
        is_first, self._step, self._is_current = self._step is None, (line, bar), False
        if is_first:
            self._start_s = time.monotonic()
        interval_s = _REDRAW_S if _can_redraw() else _native.log_interval_s(self._shown_s - self._start_s)
        if is_first or time.monotonic() - self._shown_s >= interval_s:
            self._show_step()

    def evaluation(self, line: str, figure: str, metrics: str) -> None:
        """Shows an evaluation. ``metrics`` are the user's own, and may be empty."""
        self._evaluation, self._metrics = f"  {figure}", metrics
        self.detail(f"{line}, {metrics}" if metrics else line)

    def finish(self) -> None:
        """Leaves the last step on the screen."""
        self._evaluation = ""
        if self._step and (_can_redraw() or not self._is_current):
            self._show_step()
        if self._width:
            print(flush=True)
        self._step, self._width = None, 0
        if self._metrics and self.verbosity == 1:
            self.say(f"metrics   {self._metrics}")
        self._metrics = ""

    def _show_step(self) -> None:
        self._shown_s, self._is_current = time.monotonic(), True
        if self._step is None:
            return
        line, bar = (text + self._evaluation for text in self._step)
        if not _can_redraw():
            self.say(line)
            return
        if sys.stdout.isatty():  # a carriage return does not reach the row above
            bar = bar[: shutil.get_terminal_size().columns - 1]
        print(f"\r{bar:{self._width}}", end="", flush=True)
        self._width = len(bar)


def _can_redraw() -> bool:
    return sys.stdout.isatty() or type(sys.stdout).__module__.startswith("ipykernel")
